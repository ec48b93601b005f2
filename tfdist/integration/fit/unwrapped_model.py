"""Detects ranks that would each train an undistributed model."""

from __future__ import annotations

import functools
import logging
import os

from tfdist._compat.behavior import keras_behavior
from tfdist._compat.calls import creation_strategy
from tfdist._compat.keras_version import keras
from tfdist.cluster.launch import is_child_of_rank, read_launch
from tfdist.comm.process_group import is_ours
from tfdist.errors import LaunchError
from tfdist.integration.optimizers.adoption import is_horovod_optimizer

_log = logging.getLogger(__name__)
_CREATE_AGAIN = (
    "Call `tfdist.distribute()` before creating the model, or create and compile it in the scope "
    "of a HierarchicalStrategy"
)


def check_distributed(model: keras.Model, remedy: str = _CREATE_AGAIN) -> None:
    """Refuses to train outside of a multi-worker strategy if several processes were launched."""
    if is_child_of_rank(os.environ):
        _warn_of_training_alone()
        return
    if _is_shared(model):
        return
    launch = read_launch(os.environ)
    if launch is None or launch.size == 1:
        return
    raise LaunchError(
        f"{launch} started {launch.size} processes, and each would train a {type(model).__name__} "
        f"of its own: it was created outside of a multi-worker strategy. {remedy}; to train "
        "independently, use HierarchicalStrategy(communicator='local').",
        model=model.name,
    )


@functools.cache
def _warn_of_training_alone() -> None:
    _log.warning("This process trains alone: it is a child of a rank, and not one itself.")


def _is_shared(model: keras.Model) -> bool:
    """Returns whether a model is distributed, or was made local on purpose by our strategy.

    On Keras 2, a model with Horovod's optimizer counts as distributed, since that optimizer
    all-reduces by itself.
    """
    strategy = creation_strategy(model)
    if strategy is None:
        has_horovod = is_horovod_optimizer(getattr(model, "optimizer", None))
        return has_horovod and keras_behavior().works_with_horovod_optimizer
    return is_ours(strategy) or bool(strategy.extended._in_multi_worker_mode())
