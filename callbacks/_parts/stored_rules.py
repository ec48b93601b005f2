"""Keeps a checkpoint's training rules when a run resumes, even if the defaults differ.

The rules are a pipeline's schedule and the `flush_momentum` of DGC.

Up to 1.4.0, pipelines were asynchronous by default, and DGC did not flush its momentum.
"""

from __future__ import annotations

import logging

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.variables import optimizers_of
from tfdist.cluster.notice import notice
from tfdist.comm.process_group import group_of
from tfdist.errors import CheckpointError
from tfdist.integration.optimizers.gradient_hook import retrace_train_step
from tfdist.optimizers.dgc import DGC
from tfdist.state.checkpoint_file import About, READABLE_FORMATS
from tfdist.step.runner import runner_of

_log = logging.getLogger("tfdist.callbacks.checkpoint_and_resume")


def describe_rules(model: keras.Model) -> About:
    """Returns the entries of a checkpoint's metadata that `keep_rules` reads."""
    return {
        "schedule": model.schedule if hasattr(model, "has_default_schedule") else None,
        "flush_momentum": [bool(dgc.flush_momentum) for dgc in _dgc_optimizers(model)],
    }


def keep_rules(model: keras.Model, about: About) -> None:
    """Applies a checkpoint's `flush_momentum` if the script has left that at its default.

    Raises `CheckpointError` if a pipeline has the default schedule and the checkpoint has another.
    """
    if about["format"] not in READABLE_FORMATS:  # which is refused with its own message
        return
    _check_schedule(model, about.get("schedule"))
    for index, dgc in enumerate(_dgc_optimizers(model)):
        if dgc.flushes_by_default and not _has_flushed(about, index):
            dgc.stop_flushing()
            retrace_train_step(model)
            if group_of(model.distribute_strategy).rank == 0:
                notice(_log, "DGC continues with the checkpoint's rule, flush_momentum=False.")


def share_rules(model: keras.Model) -> None:
    """Publishes the rules of an elastic job; a joining worker, which loads nothing, adopts them."""
    optimizers = _dgc_optimizers(model)
    if not optimizers:
        return
    own = bytes(bool(dgc.flush_momentum) for dgc in optimizers)
    shared = runner_of(model.distribute_strategy).recovery.share(own)
    for dgc, flushes in zip(optimizers, shared, strict=False):
        if dgc.flushes_by_default and not flushes:
            dgc.stop_flushing()
            retrace_train_step(model)


def _check_schedule(model: keras.Model, stored: str | None) -> None:
    """Raises if a pipeline has the default schedule, and the checkpoint has another one.

    The pipeline's stages were chosen for its schedule, so the schedule cannot be changed here.
    """
    if not getattr(model, "has_default_schedule", False) or stored == model.schedule:
        return
    cause = "was trained with another schedule than the default"
    earlier = f'schedule="{stored}"'
    if not stored:
        cause = "is from a release whose default schedule was asynchronous"
        earlier = 'schedule="spectrain" ("stash" unless the optimizer is SGD, Adam, AdamW or LARS)'
    raise CheckpointError(
        f"The checkpoint {cause}. To keep that, give PipelineModel {earlier}; to change it, "
        f'schedule="{model.schedule}".',
        stored_schedule=stored,
    )


def _dgc_optimizers(model: keras.Model) -> list[DGC]:
    optimizers = (inner for outer in optimizers_of(model) for inner in nested(outer))
    return [optimizer for optimizer in optimizers if isinstance(optimizer, DGC)]


def _has_flushed(about: About, index: int) -> bool:
    if "flush_momentum" in about:
        return about["flush_momentum"][index : index + 1] != [False]
    # Earlier releases recorded the compiled optimizer's config, with the key since 1.1.0.
    return _names_flushing(about.get("script", {}).get("optimizer"))


def _names_flushing(config: object) -> bool:
    """Searches an optimizer's config, and those of the optimizers that it wraps."""
    return isinstance(config, dict) and (
        bool(config.get("flush_momentum")) or any(map(_names_flushing, config.values()))
    )
