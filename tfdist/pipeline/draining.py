"""Starts, drains and restores a `PipelineModel` within an epoch.

The functions that callbacks use do nothing for other models.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from tfdist._compat.keras_version import keras
from tfdist.integration.fit.hooks import EpochEndHook, implements
from tfdist.integration.optimizers.scaled_rate import applying_rate
from tfdist.step.runner import runner_of


def begin_steps(model: keras.Model, iterator: Iterator[object]) -> None:
    """Prepares a pipeline for the batches of an iterator; a new iterator starts an epoch."""
    hidden = model._hidden
    is_new = iterator is not model._hidden.iterator
    if is_new:
        hidden.runner.begin()
    if hidden.owners is not None:
        begin = hidden.owners.begin_epoch if is_new else hidden.owners.continue_epoch
        begin(model, (part.model.variables for part in hidden.cut.parts))
    hidden.iterator = iterator


def drain(model: keras.Model) -> None:
    """Finishes the batches in flight, so that all stages have trained on the same ones.

    All ranks must call it.
    """
    if _has_run(model) and model._hidden.iterator is not None:
        sync = runner_of(model.distribute_strategy).sync
        sync.is_draining = sync.steps > 0  # the batches of local steps stay local
        try:
            with applying_rate(model):
                model._hidden.runner.finish()
        finally:
            sync.is_draining = False


def discard(model: keras.Model) -> None:
    """Drops the batches that an interrupted `fit` left in flight, so that `drain` skips them."""
    if _has_run(model):
        model._hidden.iterator = None
        model._hidden.runner.begin()


@contextlib.contextmanager
def restoring(model: keras.Model) -> Iterator[None]:
    """Drains the pipeline before all ranks restore a snapshot, and restarts it afterwards.

    The snapshot may or may not hold the stages of other ranks.
    """
    drain(model)
    yield
    if _has_run(model) and model._hidden.owners is not None:
        model._hidden.owners.begin_epoch(
            model, [part.model.variables for part in model._hidden.cut.parts]
        )


def loss_lag(model: keras.Model) -> float:
    """Returns how many of the batches so far are missing from the metrics."""
    return float(model._hidden.runner.loss_lag) if _has_run(model) else 0.0


def keep_read_ahead(model: keras.Model) -> Callable[[], None]:
    """Returns a function that restores the current read-ahead batch after the data is rewound."""
    if not _is_pipeline(model):
        return lambda: None
    reader = model._hidden.reader
    ahead = model._hidden.reader.ahead
    return lambda: setattr(reader, "ahead", ahead)


def _has_run(model: keras.Model) -> bool:
    return _is_pipeline(model) and model._hidden.runner is not None


def _is_pipeline(model: keras.Model) -> bool:
    # `PipelineModel` imports this module, and is the only model with that hook.
    return implements(model, EpochEndHook)
