"""The interface of a control plane: collectives on small host arrays."""

import abc
import json
import os
import socket
from collections.abc import Mapping

import numpy as np

from tfdist.comm.backends.interrupt import Interrupt
from tfdist.comm.backends.mailbox import Mailbox
from tfdist.comm.backends.p2p.transport import Transport

AWAKE_S = 1e-3
"""How long a rank busy-polls for a short message before it sleeps: a small model's steps follow
each other faster.
"""
Buffers = Mapping[int, np.ndarray]
"""Arrays of bytes, by the other rank."""


class ControlPlane(abc.ABC):
    """Blocking collectives on small NumPy arrays, and aborting the job.

    All ranks must call the same methods in the same order, which `tfdist.comm.coordinator` checks.

    Attributes:
        rank: This process's rank, from 0.
        size: The number of processes.
        tensor_interrupt: The interrupt of the accompanying tensor backend, if any. Barriers are
            never interrupted.
    """

    rank: int
    size: int
    tensor_interrupt: Interrupt | None = None

    @abc.abstractmethod
    def all_gather_array(self, array: np.ndarray) -> np.ndarray:
        """Concatenates the arrays of all ranks along axis 0, by rank; their lengths may differ."""

    def all_reduce_array(self, array: np.ndarray) -> np.ndarray:
        """Sums the arrays of all ranks, which must have the same shape and dtype.

        This is a collective: every rank must call it. Each step's barrier waits for it.
        """
        return self.all_gather_array(array[None]).sum(0)

    @abc.abstractmethod
    def broadcast_array(self, array: np.ndarray, root: int = 0) -> np.ndarray:
        """Returns the array of rank `root`. All ranks pass arrays of the same shape and dtype."""

    def send_to_chief(self, array: np.ndarray, source: int) -> np.ndarray:
        """Sends the array of rank `source` to rank 0, and returns it there.

        `source` must not be 0. All ranks pass an array of the same shape and dtype. On ranks other
        than 0, the result is meaningless. Without point-to-point messages, this is a broadcast.
        """
        return self.broadcast_array(array, source)

    def gather_to_chief(self, array: np.ndarray) -> np.ndarray:
        """Gathers the arrays of all ranks on rank 0, and returns them there, stacked by rank.

        Other ranks get an empty array. All ranks pass the same shape and dtype. Without
        point-to-point messages, this is an all-gather.
        """
        stacked = self.all_gather_array(array[None])
        return stacked[:0] if self.rank else stacked

    def all_to_all(self, messages: Mapping[int, bytes]) -> dict[int, bytes]:
        """Sends messages to other ranks, and returns the messages that this rank receives.

        `messages` is keyed by destination rank, and the result by source rank. No message may be
        empty.
        """
        own = [[self.rank, destination, len(data)] for destination, data in messages.items()]
        routes = self.all_gather_array(np.array(own, np.int64).reshape(-1, 3))
        outgoing = {rank: np.frombuffer(data, np.uint8) for rank, data in messages.items()}
        incoming = {
            source: np.empty(length, np.uint8)
            for source, _, length in routes[routes[:, 1] == self.rank].tolist()
        }
        self._deliver(routes, outgoing, incoming)
        return {source: array.tobytes() for source, array in incoming.items()}

    def _deliver(self, routes: np.ndarray, outgoing: Buffers, incoming: Buffers) -> None:
        """Fills `incoming`. Each row of `routes` is a message's source, destination and length.

        Without point-to-point messages, this is an all-gather.
        """
        data = self.all_gather_array(np.concatenate([np.empty(0, np.uint8), *outgoing.values()]))
        for (source, destination, length), end in zip(routes, routes[:, 2].cumsum(), strict=True):
            if destination == self.rank:
                incoming[source][:] = data[end - length : end]

    def abort(self) -> None:
        """Ends this process and, where the backend can, all others, at once."""
        os._exit(1)

    def open_mailbox(self) -> Mailbox | None:
        """Opens a channel for out-of-band messages; returns None if the backend has none.

        All ranks must call it.
        """
        return None

    @property
    def has_transport(self) -> bool:
        """Whether `open_transport` works."""
        return False

    def open_transport(self, interrupt: Interrupt) -> Transport:
        """Opens point-to-point connections for another thread. All ranks must call it."""
        raise NotImplementedError

    def late_ranks(self) -> list[int]:
        """Returns the ranks that this rank is waiting for, or an empty list if they are unknown.

        It is called from another thread than the one that waits.
        """
        return []

    def all_gather_host_names(self) -> tuple[str, ...]:
        """Returns the name of each rank's host, by rank."""
        name = np.frombuffer(socket.gethostname().encode()[:255].ljust(255), np.uint8)[None]
        return tuple(row.tobytes().decode().rstrip() for row in self.all_gather_array(name))

    def all_gather_strings(self, text: str) -> list[str]:
        """Returns the text of each rank, by rank."""
        line = json.dumps(text).encode() + b"\n"
        lines = self.all_gather_array(np.array(bytearray(line), np.uint8))
        return [json.loads(line) for line in lines.tobytes().splitlines()]

    def broadcast_bytes(self, data: bytes, root: int = 0) -> bytes:
        """Returns the bytes of rank `root`; what other ranks pass is ignored."""
        length = self.broadcast_array(np.array([len(data)]), root)[0]
        if self.rank == root:
            buffer = np.frombuffer(data, np.uint8)
        else:
            buffer = np.zeros(int(length), np.uint8)
        return self.broadcast_array(buffer, root).tobytes()
