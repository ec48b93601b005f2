"""Executes plans (collective schedules) on this rank's arrays."""

import collections
import functools
from collections.abc import Callable

import numpy as np

from tfdist.comm.backends.control_plane import AWAKE_S
from tfdist.comm.backends.p2p.buffer_pool import BufferPool
from tfdist.comm.backends.p2p.flow import Flow, RankSchedule, schedule_for
from tfdist.comm.backends.p2p.transport import DEFAULT_CHUNK_BYTES, Transport
from tfdist.errors import InvalidArgumentError
from tfdist.plans.plan import Plan

_MIN_CHUNK_BYTES = 2**16
_MAX_CACHED_PLANS = 4096


class PlanRunner:
    """Runs plans in place over a transport; several may be in flight.

    ```
    a plan starts      all its receives are posted: into scratch to add, into the array to replace
    a chunk arrives    array[chunk] += received, and the sends that depend on it start,
                       while later chunks are in flight
    ```

    No round waits for the previous one to end, and all receives are posted at once: a window of a
    few chunks would leave a link with a long queue idle. Receiving directly into the array is safe:
    the incoming sum includes what this rank sent from that part of the array, so the send is
    already over.

    After a rank is lost, the runner holds stale requests, so the remaining ranks need a new runner.

    Args:
        transport: Carries the messages.
        chunk_bytes: The size of the longest message.
        is_one_host: Whether messages are copied by the ranks' own cores, so that nothing overlaps.
    """

    def __init__(
        self,
        transport: Transport,
        chunk_bytes: int = DEFAULT_CHUNK_BYTES,
        *,
        is_one_host: bool = False,
    ) -> None:
        self._min_chunk_bytes = chunk_bytes if is_one_host else _MIN_CHUNK_BYTES
        self._transport = transport
        self._chunk_bytes = chunk_bytes
        self._pool = BufferPool()
        self._requests: list[object] = []
        self._messages: list[tuple[Flow, int]] = []
        # Pending sends by peer, in the order in which the peer expects them.
        self._outgoing: dict[int, collections.deque[tuple[Flow, int]]] = collections.defaultdict(
            collections.deque
        )

    def compile(self, plan: Plan, itemsize: int) -> RankSchedule:
        """Returns this rank's messages and their dependencies; `itemsize` is in bytes."""
        if plan.size != self._transport.size:
            raise InvalidArgumentError(
                "The plan is for a different number of ranks, and would hang.",
                plan_size=plan.size,
                ranks=self._transport.size,
            )
        # Short arrays are chunked too, so that sending and receiving overlap.
        quarter_bytes = plan.length * itemsize // (4 * plan.size)
        chunk_bytes = min(self._chunk_bytes, max(self._min_chunk_bytes, quarter_bytes))
        return schedule_for(plan, self._transport.rank, max(1, chunk_bytes // itemsize))

    def run(self, schedule: RankSchedule, array: np.ndarray) -> None:
        """Runs a schedule in place on a 1-D array, together with the other ranks of its plan."""
        flow = self.begin(schedule, array)
        # Unlike the background thread, a caller that blocks has nothing else to use its core for.
        awake_s = self._transport.awake_s
        self._transport.awake_s = AWAKE_S
        try:
            while flow.left:
                self.progress()
        finally:
            self._transport.awake_s = awake_s

    def begin(self, schedule: RankSchedule, array: np.ndarray) -> Flow:
        """Starts a schedule; call `progress` until the flow has no messages left."""
        flow = Flow(schedule, array, self._pool.take_rounded(schedule.added, array.dtype))
        for message, chunk in enumerate(schedule.receives):
            self._track(self._transport.receive(flow.views[message], chunk.peer), flow, message)
        for message, chunk in enumerate(schedule.sends, len(schedule.receives)):
            self._outgoing[chunk.peer].append((flow, message))
        self._send()
        return flow

    def progress(self) -> None:
        """Waits for some message to complete, and starts those that depend on it."""
        done = sorted(self._transport.wait_some(self._requests))
        # Infinities and NaNs must propagate to every rank's result, without a warning here.
        with np.errstate(all="ignore"):
            for index in done:
                flow, message = self._messages[index]
                flow.complete(message)
        for index in reversed(done):
            del self._requests[index], self._messages[index]
        self._send()

    def _send(self) -> None:
        for peer, waiting in self._outgoing.items():
            while waiting:
                flow, message = waiting[0]
                if flow.needs[message]:
                    break
                waiting.popleft()
                self._track(self._transport.send(flow.views[message], peer), flow, message)

    def _track(self, request: object, flow: Flow, message: int) -> None:
        self._requests.append(request)
        self._messages.append((flow, message))

    def exchange(self, outgoing: np.ndarray, incoming: np.ndarray) -> None:
        """All-to-all: sends row r of a matrix to rank r and receives a row from each.

        This rank's row is untouched.
        """
        others = [rank for rank in range(self._transport.size) if rank != self._transport.rank]
        chunk = max(1, self._chunk_bytes // outgoing.itemsize)
        chunks = []
        for rank in others:
            for start in range(0, outgoing.shape[1], chunk):
                chunks.append((rank, slice(start, start + chunk)))

        requests = [
            self._transport.receive(incoming[rank, columns], rank) for rank, columns in chunks
        ]
        requests += [
            self._transport.send(outgoing[rank, columns], rank) for rank, columns in chunks
        ]
        self._transport.wait_all(requests)


class PlannedAllReduce:
    """An in-place all-reduce by `make_plan(length, itemsize)`, on which all ranks must agree."""

    def __init__(self, runner: PlanRunner, make_plan: Callable[[int, int], Plan]) -> None:
        self._runner = runner
        self.progress = runner.progress
        cache = functools.lru_cache(_MAX_CACHED_PLANS)
        self._schedule_for = cache(
            lambda length, itemsize: runner.compile(make_plan(length, itemsize), itemsize)
        )

    def __call__(self, array: np.ndarray) -> np.ndarray:
        """All-reduces a 1-D array in place, and returns it."""
        self._runner.run(self._schedule_for(array.size, array.itemsize), array)
        return array

    def begin(self, array: np.ndarray) -> Flow:
        """Starts an all-reduce; call `progress` until the flow has no messages left."""
        return self._runner.begin(self._schedule_for(array.size, array.itemsize), array)
