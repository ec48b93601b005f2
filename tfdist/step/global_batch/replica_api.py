"""The replica API of `tf.distribute`, as one process answers it.

In a step that describes the global batch there is one replica: its id is 0, and its collectives
return their argument. A traced step gets `OnlyReplica` as its context. An eager step, or the
local step of a single device, runs in the real replicas, whose context asks `is_only_replica`.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence

import tensorflow as tf

from tfdist._compat.call_stack import calling_module
from tfdist.graph.user_code import is_library_module
from tfdist.step.refusals import written_for_replicas
from tfdist.step.replicas import current_step


class _ReplicaState(threading.local):
    """The state of one replica, which is a thread."""

    has_whole_batch: bool = False


_thread = _ReplicaState()


class OnlyReplica(tf.distribute.ReplicaContext):
    """The replica context of the global trace: variables are their first copies."""

    def __init__(self, strategy: tf.distribute.Strategy) -> None:
        self._first_replica = strategy.extended.group.global_world.first_replica
        super().__init__(strategy, self._first_replica)

    @property
    def replica_id_in_sync_group(self) -> tf.Tensor:
        return tf.constant(0 if is_called_by_user() else self._first_replica)

    @tf.autograph.experimental.do_not_convert
    def all_reduce(self, reduce_op: object, value: object, options: object = None) -> object:
        return value

    @tf.autograph.experimental.do_not_convert
    def all_gather(self, value: object, axis: int, options: object = None) -> object:
        return tf.nest.map_structure(tf.convert_to_tensor, value)

    @tf.autograph.experimental.do_not_convert
    def merge_call(
        self,
        merge_fn: Callable[..., object],
        args: Sequence[object] = (),
        kwargs: dict[str, object] | None = None,
    ) -> object:
        if is_called_by_user():
            refuse_merge_call()
        return merge_fn(self.strategy, *args, **(kwargs or {}))


def is_only_replica() -> bool:
    """Returns whether the calling code belongs to a step that describes the global batch."""
    context = tf.distribute.get_replica_context()
    return isinstance(context, OnlyReplica) or (_thread.has_whole_batch and context is not None)


@contextlib.contextmanager
def with_whole_batch(has_whole_batch: bool) -> Iterator[None]:
    """Sets whether the replica API answers the calling replica as if it were the only one.

    It must be off while the replica's optimizer runs, which needs the real replicas.
    """
    before = _thread.has_whole_batch
    _thread.has_whole_batch = has_whole_batch
    try:
        yield
    finally:
        _thread.has_whole_batch = before


def is_called_by_user() -> bool:
    """Returns whether the function that asks was called by the user's code, and not a library.

    TensorFlow needs true answers, as when it writes summaries on replica 0 only.
    """
    return not is_library_module(calling_module(2))


def refuse_merge_call() -> None:
    """Raises, since the function of a `merge_call` would reach the real replicas."""
    raise written_for_replicas(current_step().name, "calls merge_call", "Use all_reduce instead")


def refuse_in_global_trace(name: str) -> None:
    """Refuses a read of the rank or the number of ranks in a step that is being partitioned.

    An eager step may read them, since only what rank 0 computes counts.
    """
    if isinstance(tf.distribute.get_replica_context(), OnlyReplica):
        raise written_for_replicas(
            current_step().name,
            f"reads {name}",
            "To log on one rank, read `strategy.is_chief` before the step",
        )
