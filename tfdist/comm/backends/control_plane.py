"""How ranks agree: arrays of the host."""

import abc
import os
import socket

import numpy as np

AWAKE_S = 1e-3
"""How long a rank stays awake for a few numbers of the others: of a small model, they come one after the other in less."""


class ControlPlane(abc.ABC):
    """Moves small NumPy arrays between the processes of a job, and can end it.

    A method returns when all ranks have taken part. All must call the same methods in the same order; `tfdist.comm.coordinator` sees to
    that.

    Attributes:
        rank: This process's rank, from 0.
        size: The number of processes.
    """

    rank: int
    size: int

    @abc.abstractmethod
    def all_gather_array(self, array: np.ndarray) -> np.ndarray:
        """Concatenates the arrays of all ranks along axis 0, by rank; their lengths may differ."""

    def all_reduce_array(self, array: np.ndarray) -> np.ndarray:
        """Adds up the arrays of all ranks, which are of one shape and dtype: what every step waits for."""
        total: np.ndarray = self.all_gather_array(array[None]).sum(0)
        return total

    @abc.abstractmethod
    def broadcast_array(self, array: np.ndarray, root: int = 0) -> np.ndarray:
        """Returns the array of rank `root`; all ranks pass one of its shape and dtype."""

    def abort(self) -> None:
        """Ends this process and, where the engine can, all others, at once."""
        os._exit(1)

    def late_ranks(self) -> list[int]:
        """Those for which this rank waits now, if it knows them; called by another thread."""
        return []

    def all_gather_host_names(self) -> tuple[str, ...]:
        """The name of each rank's host, by rank."""
        name = np.frombuffer(socket.gethostname().encode()[:255].ljust(255), np.uint8)[None]
        return tuple(row.tobytes().decode().rstrip() for row in self.all_gather_array(name))

    def broadcast_bytes(self, data: bytes, root: int = 0) -> bytes:
        """Returns the bytes of rank `root`; what others pass is not looked at."""
        length = self.broadcast_array(np.array([len(data)]), root)[0]
        mine = np.frombuffer(data, np.uint8) if self.rank == root else np.zeros(int(length), np.uint8)
        return self.broadcast_array(mine, root).tobytes()
