"""Arrays of the host, by TCP."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from tfdist.comm.backends.control_plane import AWAKE_S, ControlPlane
from tfdist.comm.backends.tcp.transport import TcpTransport
from tfdist.plans.doubling import doubling


class TcpControlPlane(ControlPlane):
    """Each rank tells each other one what it has; sums go by `doubling`. Nothing else uses the transport at the same time."""

    def __init__(self, transport: TcpTransport) -> None:
        self._transport = transport
        transport.awake_s = AWAKE_S
        self._awaited = dict[int, Any]()
        self._note_ranks()

    def connect(self, ranks: Sequence[int]) -> None:
        """Reaches these ranks from now on."""
        self._transport.connect(ranks)
        self._note_ranks()

    def _note_ranks(self) -> None:
        self.rank, self.size = self._transport.rank, self._transport.size
        self._others = [rank for rank in range(self.size) if rank != self.rank]
        self._turns = doubling(self.rank, self.size)

    def all_gather_array(self, array: np.ndarray) -> np.ndarray:
        array = np.ascontiguousarray(array)
        lengths = np.full((self.size, 1), len(array), np.int64)
        self._awaited = {rank: self._transport.receive(lengths[rank], rank) for rank in self._others}
        leaving = [self._transport.send(part, rank) for rank in self._others for part in (lengths[self.rank], array)]
        self._transport.wait_all(list(self._awaited.values()))
        ends = np.cumsum(lengths)
        gathered = np.empty((int(ends[-1]), *array.shape[1:]), array.dtype)
        parts = np.split(gathered, ends[:-1])
        parts[self.rank][...] = array
        self._transport.wait_all([*leaving, *(self._transport.receive(parts[rank], rank) for rank in self._others)])
        return gathered

    def all_reduce_array(self, array: np.ndarray) -> np.ndarray:
        total, self._awaited = array, {}
        for number, turn in enumerate(self._turns):
            heard, requests = np.empty_like(array), []
            if turn.of is not None:
                requests.append(self._transport.receive(heard, turn.of))
                if number == 0 and doubling(turn.of, self.size)[0].to == self.rank:
                    self._awaited = {turn.of: requests[0]}  # who is awaited later may have come, and wait for another one
            if turn.to is not None:
                requests.append(self._transport.send(total, turn.to))
            self._transport.wait_all(requests)
            if turn.of is not None:
                with np.errstate(all="ignore"):  # infinities and NaNs are the user's to see in the sum
                    total = total + heard if turn.adds else heard
        return total

    def broadcast_array(self, array: np.ndarray, root: int = 0) -> np.ndarray:
        array = np.array(array, order="C")
        if self.rank == root:
            self._transport.wait_all([self._transport.send(array, rank) for rank in self._others])
        else:
            self._transport.wait_all([self._transport.receive(array, root)])
        return array

    def late_ranks(self) -> list[int]:
        return [rank for rank, request in self._awaited.items() if request.left]
