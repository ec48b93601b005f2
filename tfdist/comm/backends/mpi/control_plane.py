"""Arrays of the host by MPI."""

from typing import Any

import numpy as np

from tfdist.comm.backends.control_plane import AWAKE_S, ControlPlane
from tfdist.comm.backends.mpi.transport import as_bytes, wait_until

_MOST_BYTES = 2**30  # MPI counts by 32 bits


class MpiControlPlane(ControlPlane):
    """Gathers and broadcasts on one MPI communicator, which nothing else uses at the same time."""

    def __init__(self, comm: Any) -> None:
        self._comm = comm
        self.rank, self.size = comm.Get_rank(), comm.Get_size()

    def all_gather_array(self, array: np.ndarray) -> np.ndarray:
        array = np.ascontiguousarray(array)
        row_bytes = int(np.prod(array.shape[1:], dtype=np.int64)) * array.itemsize
        counts = np.empty(self.size, np.int64)
        # Here a rank waits until all have come; what follows is under way at once.
        wait_until(self._comm.Iallgather(np.array([len(array)], np.int64), counts).Test)
        gathered = np.empty((int(counts.sum()), *array.shape[1:]), array.dtype)
        if counts.sum() * row_bytes <= _MOST_BYTES:
            self._comm.Allgatherv(as_bytes(array), [as_bytes(gathered), (counts * row_bytes).tolist()])
            return gathered
        for root, rows in enumerate(np.split(gathered, np.cumsum(counts)[:-1])):
            if root == self.rank:
                rows[:] = array
            self._broadcast(rows, root)
        return gathered

    def all_reduce_array(self, array: np.ndarray) -> np.ndarray:
        total = np.empty_like(array)
        wait_until(self._comm.Iallreduce(array, total).Test, awake_s=AWAKE_S)
        return total

    def broadcast_array(self, array: np.ndarray, root: int = 0) -> np.ndarray:
        array = np.array(array, order="C")
        self._broadcast(array, root)
        return array

    def _broadcast(self, array: np.ndarray, root: int) -> None:
        sent = as_bytes(array)
        for start in range(0, len(sent), _MOST_BYTES):
            self._comm.Bcast(sent[start : start + _MOST_BYTES], root)

    def abort(self) -> None:
        self._comm.Abort(1)
