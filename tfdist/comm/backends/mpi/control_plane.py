"""The control plane over MPI."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

import numpy as np

from tfdist.comm.backends import limits
from tfdist.comm.backends.control_plane import AWAKE_S, Buffers, ControlPlane
from tfdist.comm.backends.interrupt import Interrupt
from tfdist.comm.backends.mpi.mailbox import MpiMailbox
from tfdist.comm.backends.mpi.transport import MpiTransport, wait_until
from tfdist.comm.backends.p2p.transport import as_bytes

if TYPE_CHECKING:
    from mpi4py import MPI


class MpiControlPlane(ControlPlane):
    """Gathers and broadcasts on one MPI communicator, which nothing else uses at the same time."""

    def __init__(self, comm: MPI.Intracomm, interrupt: Interrupt | None = None) -> None:
        self._comm = comm
        self._interrupt = interrupt
        self.rank = comm.Get_rank()
        self.size = comm.Get_size()

    def all_gather_array(self, array: np.ndarray) -> np.ndarray:
        array = np.ascontiguousarray(array)
        row_bytes = int(np.prod(array.shape[1:], dtype=np.int64)) * array.itemsize
        counts = np.empty(self.size, np.int64)
        # Only this call waits for late ranks, so the blocking ones below do not spin for long.
        wait_until(
            self._comm.Iallgather(np.array([len(array)], np.int64), counts).Test, self._interrupt
        )
        gathered = np.empty((int(counts.sum()), *array.shape[1:]), array.dtype)
        if counts.sum() * row_bytes <= limits.MAX_BYTES:
            self._comm.Allgatherv(
                as_bytes(array), [as_bytes(gathered), (counts * row_bytes).tolist()]
            )
            return gathered
        for root, rows in enumerate(np.split(gathered, np.cumsum(counts)[:-1])):
            if root == self.rank:
                rows[:] = array
            self._broadcast(rows, root)
        return gathered

    def all_reduce_array(self, array: np.ndarray) -> np.ndarray:
        total = np.empty(array.shape, array.dtype)
        for part, result in zip(limits.split_array(array), limits.split_array(total), strict=True):
            wait_until(self._comm.Iallreduce(part, result).Test, self._interrupt, awake_s=AWAKE_S)
        return total

    def broadcast_array(self, array: np.ndarray, root: int = 0) -> np.ndarray:
        array = np.array(array, order="C")
        self._broadcast(array, root)
        return array

    def _broadcast(self, array: np.ndarray, root: int) -> None:
        for part in limits.split_array(as_bytes(array)):
            self._comm.Bcast(part, root)

    def send_to_chief(self, array: np.ndarray, source: int) -> np.ndarray:
        if self.rank == source:
            for part in limits.split_array(as_bytes(np.ascontiguousarray(array))):
                wait_until(self._comm.Isend(part, 0).Test, self._interrupt)
        elif self.rank == 0:
            array = np.empty(array.shape, array.dtype)
            for part in limits.split_array(as_bytes(array)):
                wait_until(self._comm.Irecv(part, source).Test, self._interrupt)
        return array

    def gather_to_chief(self, array: np.ndarray) -> np.ndarray:
        if self.size * array.nbytes > limits.MAX_BYTES:
            return super().gather_to_chief(array)
        stacked = np.empty((0 if self.rank else self.size, *array.shape), array.dtype)
        own = as_bytes(np.ascontiguousarray(array))
        request = self._comm.Igather(own, None if self.rank else as_bytes(stacked))
        wait_until(request.Test, self._interrupt)
        return stacked

    def _deliver(self, routes: np.ndarray, outgoing: Buffers, incoming: Buffers) -> None:
        requests = []
        for source, array in incoming.items():
            requests += [self._comm.Irecv(part, source) for part in limits.split_array(array)]
        for destination, array in outgoing.items():
            requests += [self._comm.Isend(part, destination) for part in limits.split_array(array)]
        for request in requests:
            wait_until(request.Test, self._interrupt)

    def open_mailbox(self) -> MpiMailbox:
        return MpiMailbox(self._comm)

    @property
    def has_transport(self) -> bool:
        return True

    def open_transport(self, interrupt: Interrupt) -> MpiTransport:
        return MpiTransport(importlib.import_module("mpi4py.MPI"), self._comm.Dup(), interrupt)

    def abort(self) -> None:
        self._comm.Abort(1)
