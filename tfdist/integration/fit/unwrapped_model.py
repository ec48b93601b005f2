"""Processes of one job that would train apart, or have."""

import os
from typing import Any

from tfdist._compat.keras_version import KERAS_3
from tfdist.cluster.launch import read_launch
from tfdist.comm.process_group import is_ours
from tfdist.integration.optimizers.adoption import is_horovod_optimizer


def check_distributed(model: Any) -> None:
    """Refuses to train a model that no strategy shares, in a process that was started as one of several.

    Each process would train a model of its own, without a word. This is called for every model, once Keras is watched.
    """
    if _is_shared(model):
        return
    launch = read_launch(os.environ)
    if launch is None or launch.size == 1:
        return
    raise RuntimeError(
        f"{launch} started {launch.size} processes, and each would train a {type(model).__name__} of its own: no strategy that "
        "reaches the others was there when it was made. Write `tfdist.distribute()` above the line that makes the model, or make "
        "and compile it in the scope of a HierarchicalStrategy; to train alone on purpose, of "
        f"HierarchicalStrategy(communicator='local'). Received: {type(model).__name__} {model.name!r}."
    )


def _is_shared(model: Any) -> bool:
    """Whether the model was made for several processes, or for one on purpose; Horovod's optimizer sums by itself on Keras 2."""
    strategy = getattr(model, "_distribute_strategy" if KERAS_3 else "_distribution_strategy", None)
    if strategy is None:
        return not KERAS_3 and is_horovod_optimizer(getattr(model, "optimizer", None))
    return is_ours(strategy) or bool(strategy.extended._in_multi_worker_mode())
