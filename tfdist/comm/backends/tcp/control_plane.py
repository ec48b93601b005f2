"""The control plane over TCP."""

from collections.abc import Sequence

import numpy as np

from tfdist.comm.backends.control_plane import AWAKE_S, Buffers, ControlPlane
from tfdist.comm.backends.interrupt import Interrupt
from tfdist.comm.backends.p2p.transport import as_bytes, DEFAULT_CHUNK_BYTES
from tfdist.comm.backends.tcp.mailbox import TcpMailbox
from tfdist.comm.backends.tcp.transport import Request, TcpTransport
from tfdist.plans.doubling import doubling
from tfdist.plans.gathering import gathering


class TcpControlPlane(ControlPlane):
    """A control plane on a dedicated TCP transport.

    It all-gathers by Bruck's algorithm and all-reduces by recursive doubling, so a rank's messages
    and connections grow with the logarithm of the number of ranks.
    """

    def __init__(self, transport: TcpTransport) -> None:
        self._transport = transport
        transport.awake_s = AWAKE_S
        self._awaited = dict[int, Request]()
        self._update_ranks()

    def connect(self, ranks: Sequence[int]) -> None:
        """Continues with these mesh ranks."""
        self._transport.connect(ranks)
        self._update_ranks()

    def _update_ranks(self) -> None:
        self.rank = self._transport.rank
        self.size = self._transport.size
        self._turns = doubling(self.rank, self.size)

    def all_gather_array(self, array: np.ndarray) -> np.ndarray:
        array = np.ascontiguousarray(array)
        lengths = np.full(self.size, len(array), np.int64)
        self._all_gather_in_place(lengths, np.arange(self.size + 1))

        offsets = np.zeros(self.size + 1, np.int64)
        np.cumsum(lengths, out=offsets[1:])
        gathered = np.empty((offsets[-1], *array.shape[1:]), array.dtype)
        gathered[offsets[self.rank] : offsets[self.rank + 1]] = array
        self._all_gather_in_place(gathered, offsets)
        return gathered

    def _all_gather_in_place(self, gathered: np.ndarray, offsets: np.ndarray) -> None:
        """All-gathers in place; rank r contributes `gathered[offsets[r] : offsets[r + 1]]`.

        This is a collective: every rank must call it. Before each round a rank has `distance`
        consecutive blocks, starting with its own, and it receives the next ones from the rank that
        has those. That takes ceil(log2(size)) rounds, and no block arrives twice.
        """
        distance = 1
        while distance < self.size:
            count = min(distance, self.size - distance)
            source = (self.rank + distance) % self.size
            destination = (self.rank - distance) % self.size
            requests = []
            for view in _blocks(gathered, offsets, source, count):
                requests.append(self._transport.receive(view, source))
            if distance == 1:
                # A partner of a later round may itself be waiting, not late.
                self._awaited = {source: requests[0]}
            for view in _blocks(gathered, offsets, self.rank, count):
                requests.append(self._transport.send(view, destination))
            self._transport.wait_all(requests)
            distance *= 2

    def all_reduce_array(self, array: np.ndarray) -> np.ndarray:
        total = array
        self._awaited = {}
        for number, turn in enumerate(self._turns):
            received = np.empty_like(array)
            requests = []
            if turn.source is not None:
                requests.append(self._transport.receive(received, turn.source))
                if number == 0 and doubling(turn.source, self.size)[0].destination == self.rank:
                    # A partner of a later round may itself be waiting, not late.
                    self._awaited = {turn.source: requests[0]}
            if turn.destination is not None:
                requests.append(self._transport.send(total, turn.destination))
            self._transport.wait_all(requests)
            if turn.source is not None:
                # Infinities and NaNs must propagate without a warning.
                with np.errstate(all="ignore"):
                    total = total + received if turn.adds else received
        return total

    def broadcast_array(self, array: np.ndarray, root: int = 0) -> np.ndarray:
        """Broadcasts down a binary tree; a rank forwards a chunk while it receives the next."""
        array = np.array(array, order="C")
        position = (self.rank - root) % self.size
        sends = []
        parent = ((position - 1) // 2 + root) % self.size
        children = [
            (child + root) % self.size
            for child in (2 * position + 1, 2 * position + 2)
            if child < self.size
        ]
        for start in range(0, array.nbytes, DEFAULT_CHUNK_BYTES):
            chunk = as_bytes(array)[start : start + DEFAULT_CHUNK_BYTES]
            if position:
                self._transport.wait_all([self._transport.receive(chunk, parent)])
            sends += [self._transport.send(chunk, child) for child in children]
        self._transport.wait_all(sends)
        return array

    def send_to_chief(self, array: np.ndarray, source: int) -> np.ndarray:
        if self.rank == source:
            self._transport.wait_all([self._transport.send(np.ascontiguousarray(array), 0)])
        elif self.rank == 0:
            array = np.empty(array.shape, array.dtype)
            self._transport.wait_all([self._transport.receive(array, source)])
        return array

    def gather_to_chief(self, array: np.ndarray) -> np.ndarray:
        """Gathers up a binomial tree, whose connections the all-gather needs too."""
        branch = gathering(self.rank, self.size)
        stacked = np.empty((branch.length, *array.shape), array.dtype)
        stacked[0] = array
        self._transport.wait_all(
            [
                self._transport.receive(stacked[rows.start : rows.stop], child)
                for child, rows in branch.children.items()
            ]
        )
        if branch.parent is None:
            return stacked
        self._transport.wait_all([self._transport.send(stacked, branch.parent)])
        return stacked[:0]

    def _deliver(self, routes: np.ndarray, outgoing: Buffers, incoming: Buffers) -> None:
        receives = [self._transport.receive(array, rank) for rank, array in incoming.items()]
        sends = [self._transport.send(array, rank) for rank, array in outgoing.items()]
        self._transport.wait_all(receives + sends)

    def open_mailbox(self) -> TcpMailbox:
        return TcpMailbox(self._transport._mesh)

    @property
    def has_transport(self) -> bool:
        return True

    def open_transport(self, interrupt: Interrupt) -> TcpTransport:
        return TcpTransport(self._transport._mesh, interrupt=interrupt)

    def late_ranks(self) -> list[int]:
        return [rank for rank, request in self._awaited.items() if request.left]


def _blocks(array: np.ndarray, offsets: np.ndarray, first: int, count: int) -> list[np.ndarray]:
    """Returns consecutive blocks as one view, or as two if they wrap around the array's end."""
    size = len(offsets) - 1
    end = first + count
    if end <= size:
        return [array[offsets[first] : offsets[end]]]
    return [array[offsets[first] :], array[: offsets[end - size]]]
