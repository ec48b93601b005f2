"""Tells code that has no strategy at hand whether it runs on rank 0."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, MutableMapping
from typing import ParamSpec, Protocol, runtime_checkable, TypeVar

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist.cluster.launch import is_child_of_rank, read_launch
from tfdist.comm.process_group import ProcessGroup
from tfdist.errors import ArgumentTypeError
from tfdist.step.global_batch.replica_api import refuse_in_global_trace

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")
# The job's group is process-wide, since a strategy's scope ends and other threads do not see it.
_groups: list[ProcessGroup] = []


@runtime_checkable
class RankZeroWrapper(Protocol):
    """What `fit` needs of `tfdist.callbacks.RankZeroOnly`."""

    is_rank_zero_only: bool
    callback: keras.callbacks.Callback


def register_group(group: ProcessGroup) -> None:
    """Records a new strategy's process group, for `is_rank_zero`.

    The group of a single-process strategy does not replace an earlier group.
    """
    if is_child_of_rank(os.environ):
        return  # it acts for its parent, whose rank the launcher says
    if not _groups or group.global_world.has_peers:
        _groups[:] = [group]


def is_rank_zero() -> bool:
    """Returns whether this process is rank 0 now.

    Before the first strategy is created, the rank is read from the launcher's variables.
    """
    if _groups:
        return _groups[0].global_world.rank == 0
    launch = read_launch(os.environ)
    return launch is None or launch.rank == 0


def unwrap_rank_zero_callbacks(arguments: MutableMapping[str, object]) -> None:
    """Replaces each `RankZeroOnly` in a Keras method's arguments by its callback, on rank 0."""
    callbacks = tf.nest.flatten(arguments.get("callbacks"))
    for index, callback in enumerate(callbacks):
        if isinstance(callback, RankZeroWrapper) and is_rank_zero():
            callbacks[index] = callback.callback
            arguments["callbacks"] = callbacks


def rank_zero_only(function: Callable[_Arguments, _Result]) -> Callable[_Arguments, _Result | None]:
    """Decorates a function so that it runs on rank 0, and returns None on other ranks.

    The rank is read at each call, so another rank takes over when an elastic job loses rank 0. No
    rank waits for the function. It must not call `fit`, `evaluate`, `predict` or a collective.

    Example:
        >>> @tfdist.rank_zero_only
        ... def report(loss):
        ...     print("loss:", loss)
        >>> report(0.5)
        loss: 0.5
    """
    if not callable(function):
        raise ArgumentTypeError(
            "`rank_zero_only` takes a function. For a callback, use "
            "`tfdist.callbacks.RankZeroOnly`.",
            type=type(function).__name__,
        )

    @functools.wraps(function)
    def run_on_rank_zero(*args: _Arguments.args, **kwargs: _Arguments.kwargs) -> _Result | None:
        refuse_in_global_trace("its rank")
        if not is_rank_zero():
            return None
        return function(*args, **kwargs)

    return run_on_rank_zero
