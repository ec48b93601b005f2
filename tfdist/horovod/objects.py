"""The collectives on Python values. Nothing is pickled: see `tfdist.comm.serialization`."""

import functools
from collections.abc import Callable
from typing import cast, TypeVar

from tfdist.horovod.job import current_job
from tfdist.horovod.primitives import check_root
from tfdist.horovod.process_set import check_process_set, global_process_set
from tfdist.horovod.threads import check_thread
from tfdist.strategy.object_collectives import check_eager, decode, encode

__all__ = ["allgather_object", "broadcast_object", "broadcast_object_fn"]
_Value = TypeVar("_Value")


def broadcast_object(
    obj: _Value,
    root_rank: int = 0,
    session: None = None,
    name: str | None = None,
    process_set: object = global_process_set,
) -> _Value:
    """Returns a copy of one rank's value. Every rank must call it, outside of `tf.function`.

    The types are those of `HierarchicalStrategy.broadcast_object`.
    """
    root = int(root_rank)
    check_root(root)
    value = obj if current_job().rank == root else None
    return cast(_Value, _gather(value, f"broadcast_object(root_rank={root})", process_set)[root])


def broadcast_object_fn(
    root_rank: int = 0,
    session: None = None,
    name: str | None = None,
    process_set: object = global_process_set,
) -> Callable[[object], object]:
    """Returns `broadcast_object` with these arguments."""
    return functools.partial(broadcast_object, root_rank=root_rank, process_set=process_set)


def allgather_object(
    obj: _Value,
    session: None = None,
    name: str | None = None,
    process_set: object = global_process_set,
) -> list[_Value]:
    """Returns the values of all ranks. Every rank must call it, outside of `tf.function`."""
    return cast(list[_Value], _gather(obj, "allgather_object", process_set))


def _gather(value: object, call: str, process_set: object) -> list[object]:
    check_process_set(process_set)
    check_eager(call)
    job = current_job()
    if job.size > 1:
        check_thread(call)
    message = encode(value)
    job.barrier(f"call {call}")
    return [decode(text, rank) for rank, text in enumerate(job.coordinator.gather_texts(message))]
