"""The engine's own all-reduce."""

from typing import Any

from tfdist.comm.backends.backend import Backend
from tfdist.comm.reducers.base import BucketReducer, Message, Steps, sum_copies
from tfdist.comm.reducers.packing import Packer, unpack
from tfdist.comm.reducers.reducer_state import ReducerState


class NativeReducer(BucketReducer):
    """Has the engine sum a bucket, as one tensor if it is packed before; on GPUs, the engine packs tensors where they are."""

    def __init__(self, backend: Backend, *, packed: bool) -> None:
        self._backend = backend
        self._packer = Packer() if packed else None

    def steps(self, values: list[list[Any]], state: ReducerState | None = None) -> Steps:
        if self._packer is None:
            tensors = sum_copies(values)
            sums: list[Any] = yield Message(lambda name: self._backend.all_reduce(tensors, name))
            return sums
        packed = self._packer.pack(values)
        (total,) = yield Message(lambda name: self._backend.all_reduce([packed], name), packed)
        return unpack(total, [copies[0] for copies in values])
