"""Runs plans on this rank's arrays."""

import collections
from typing import Any

import numpy as np

from tfdist.comm.backends.p2p.buffer_pool import BufferPool
from tfdist.comm.backends.p2p.flow import Flow, Part, part_of
from tfdist.comm.backends.p2p.transport import DEFAULT_CHUNK_BYTES, Transport
from tfdist.plans.plan import Plan

_LEAST_CHUNK_BYTES = 2**16


class PlanRunner:
    """Runs plans over a transport, in place; the next one can begin before the last one is done.

    ```
    a plan begins      all its receives are posted     to add: beside the array;  to replace: into the array itself
    a chunk arrives    array[chunk] += what came       and what waited for it is sent, while the next ones are on the wire
    ```

    No round waits for the end of the one before, so that the wire has always something to carry. All receives are posted at once: a
    window of a few chunks leaves a wire with a long queue idle. What is replaced was sent before, since the sum that comes has it.

    When a rank is lost, messages that were under way are left in it: those that go on need a new one.
    """

    def __init__(self, transport: Transport, chunk_bytes: int = DEFAULT_CHUNK_BYTES) -> None:
        self._transport, self._chunk_bytes = transport, chunk_bytes
        self._pool = BufferPool()
        self._requests: list[Any] = []
        self._places: list[tuple[Flow, int]] = []
        # By rank, in the order in which it expects them.
        self._outgoing: dict[int, collections.deque[tuple[Flow, int]]] = collections.defaultdict(collections.deque)

    def compile(self, plan: Plan, itemsize: int) -> Part:
        """What this rank does, and what each message of it has to wait for; `itemsize` is in bytes."""
        if plan.size != self._transport.size:
            raise ValueError(
                "A plan is for a number of ranks; with others, some would wait for ever. Received: a plan for "
                f"{plan.size} ranks, run by {self._transport.size}."
            )
        # Of a short array too, a part travels back while the next one comes.
        quarter_bytes = plan.length * itemsize // (4 * plan.size)
        chunk_bytes = min(self._chunk_bytes, max(_LEAST_CHUNK_BYTES, quarter_bytes))
        return part_of(plan, self._transport.rank, max(1, chunk_bytes // itemsize))

    def run(self, part: Part, array: np.ndarray) -> None:
        """Sums an array of one dimension, in place, with those of all ranks that run the same plan."""
        flow = self.begin(part, array)
        while flow.left:
            self.go_on()

    def begin(self, part: Part, array: np.ndarray) -> Flow:
        """The same, but does not wait: `go_on` has to be called until nothing of it is left."""
        # Powers of two, so that buckets of nearly the same size share their buffers.
        scratch = self._pool.take(1 << (part.added - 1).bit_length(), array.dtype)
        flow = Flow(part, array, scratch)
        for place, piece in enumerate(part.receives):
            self._note(self._transport.receive(flow.views[place], piece.peer), flow, place)
        for place, piece in enumerate(part.sends, len(part.receives)):
            self._outgoing[piece.peer].append((flow, place))
        self._send()
        return flow

    def go_on(self) -> None:
        """Waits until a message of what was begun is through, and does what waited for it."""
        done = sorted(self._transport.wait_some(self._requests))
        # Infinities and NaNs are the user's to see in the sum, on every rank; they are no error here.
        with np.errstate(all="ignore"):
            for index in done:
                flow, place = self._places[index]
                flow.pass_through(place)
        for index in reversed(done):
            del self._requests[index], self._places[index]
        self._send()

    def _send(self) -> None:
        for peer, waiting in self._outgoing.items():
            while waiting and not waiting[0][0].needs[waiting[0][1]]:
                flow, place = waiting.popleft()
                self._note(self._transport.send(flow.views[place], peer), flow, place)

    def _note(self, request: Any, flow: Flow, place: int) -> None:
        self._requests.append(request)
        self._places.append((flow, place))

    def exchange(self, outgoing: np.ndarray, incoming: np.ndarray) -> None:
        """Gives row r of a matrix to each other rank r, and receives a row from each; this rank's own row is left as it is."""
        others = [rank for rank in range(self._transport.size) if rank != self._transport.rank]
        chunk = max(1, self._chunk_bytes // outgoing.itemsize)
        pieces = [(rank, slice(start, start + chunk)) for rank in others for start in range(0, outgoing.shape[1], chunk)]
        requests = [self._transport.receive(incoming[rank, part], rank) for rank, part in pieces]
        requests += [self._transport.send(outgoing[rank, part], rank) for rank, part in pieces]
        self._transport.wait_all(requests)
