"""The backend's native all-reduce."""

from tfdist.comm.backends.backend import Backend
from tfdist.comm.reducers.base import BucketReducer, Message, Steps, sum_copies
from tfdist.comm.reducers.packing import Packer, unpack
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.tensors import Copies


class NativeReducer(BucketReducer):
    """A reducer that uses the backend's own all-reduce.

    A bucket is packed into one tensor on the host, or left unpacked so that GPUs fuse it in place.
    """

    def __init__(self, backend: Backend, *, packed: bool) -> None:
        self._backend = backend
        self._packer = Packer() if packed else None

    def steps(self, values: list[Copies], state: ReducerState | None = None) -> Steps:
        if self._packer is None:
            tensors = sum_copies(values)
            return (yield Message(lambda name: self._backend.all_reduce(tensors, name)))
        packed = self._packer.pack(values)
        (total,) = yield Message(lambda name: self._backend.all_reduce([packed], name), packed)
        return unpack(total, [copies[0] for copies in values])
