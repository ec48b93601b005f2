"""Retries a collective operation among the remaining ranks when one is lost in it."""

import logging
import time
from collections.abc import Callable, Mapping
from typing import cast, Generic, Protocol, TypeVar

import numpy as np

from tfdist.cluster.events import Kind, tell_wrapper
from tfdist.cluster.outcome import record_members
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.backends.membership import Membership
from tfdist.comm.serialization import Codec, dumps, loads

_log = logging.getLogger(__name__)
_MAX_RETRIES = 3
_Result = TypeVar("_Result")
# Each rank with its number of committed operations; None for a joining worker.
_Reports = list[tuple[int, int | None]]


class Operation(Generic[_Result]):
    """A collective operation, which each rank finishes entirely or not at all.

    Args:
        run: Runs it. Unless a subclass overrides the methods, it must change no state and return
            the same on all ranks.

    Attributes:
        allows_join: Whether workers may join before it.
        codecs: The types that its result may hold besides plain values and arrays.
    """

    allows_join = False
    codecs: Mapping[str, Codec] | None = None

    def __init__(self, run: Callable[[], _Result]) -> None:
        self.run = run

    def undo(self) -> None:
        """Rolls back a failed `run`; may be called repeatedly."""

    def send(self, result: object, control: ControlPlane, root: int) -> None:
        """Broadcasts the outcome that `root` had; called on the ranks that have finished."""
        control.broadcast_bytes(dumps(result, self.codecs), root)

    def receive(self, control: ControlPlane, root: int) -> object:
        """Returns the result that `root` sends; called on the ranks that have not finished."""
        return loads(control.broadcast_bytes(b"", root), self.codecs)


class Job(Protocol):
    """The hooks by which a `Retrier` reconfigures everything else."""

    def is_active(self) -> bool:
        """Returns whether operations are retried now; otherwise a lost rank ends the job."""

    def has_join_requests(self) -> bool:
        """Returns whether workers wait to join; the same on all ranks."""

    def stop(self) -> None:
        """Stops all communication, before the group is reconfigured."""

    def reconfigure(self) -> None:
        """Adapts to the new ranks."""

    def transfer_state(self) -> None:
        """Sends the state of rank 0 to the workers that have joined; called on all ranks."""


class Retrier:
    """Runs operations so that they survive the loss of a rank, and admits workers between them.

    A rank can finish operation n only after all have started it. So when a rank is lost, there are
    two cases:

    - No remaining rank has finished n. All undo their part, and repeat n without the lost rank.
    - Some ranks have finished n. They send its outcome to the rest, and all continue with n + 1.

    Attributes:
        num_committed: How many operations this rank has finished.
        reconfigure_s: The total time spent on reconfigurations.
        is_aligned: Whether all ranks were in the same operation at the last reconfiguration.
    """

    def __init__(self, control: ControlPlane, members: Membership, job: Job) -> None:
        self._control = control
        self._members = members
        self._job = job
        self.num_committed = 0
        self.reconfigure_s = 0.0
        self.is_aligned = True
        self._is_running = False
        self._lacks_state = False
        self._ranks = set(range(control.size))
        self._send_last: Callable[[int], None] = lambda root: Operation(lambda: None).send(
            None, control, root
        )

    def run(self, operation: Operation[_Result]) -> _Result:
        """Runs an operation on all ranks that remain; operations nested in it are part of it."""
        if self._is_running or not self._job.is_active():
            return operation.run()
        self._is_running = True
        try:
            result = self._run(operation)
        finally:
            self._is_running = False
        self.num_committed += 1
        self._send_last = lambda root: operation.send(result, self._control, root)
        return result

    def join(self) -> None:
        """Joins a running job."""
        self._lacks_state = True
        self._is_running = True
        try:
            self._reconfigure(Operation(lambda: None), self._members.enter())
        finally:
            self._is_running = False

    def admit(self) -> None:
        """Lets waiting workers join, between two operations."""
        if self._job.is_active() and self._job.has_join_requests():
            self._is_running = True
            try:
                self._reconfigure(Operation(lambda: None), admits=True)
            finally:
                self._is_running = False

    def _run(self, operation: Operation[_Result]) -> _Result:
        is_done = False
        result = None
        retries = 0
        if operation.allows_join and self._job.has_join_requests():
            is_done, result = self._reconfigure(operation, admits=True)
        while not is_done:
            ranks = self._ranks
            try:
                return operation.run()
            except Exception as error:
                # Repeated failures with the same ranks have another cause.
                if not self._members.is_rank_failure(error) or retries == _MAX_RETRIES:
                    raise
            is_done, result = self._reconfigure(operation)
            retries = retries + 1 if ranks == self._ranks else 0
        return cast(_Result, result)

    def _reconfigure(
        self,
        operation: Operation[_Result],
        reports: _Reports | None = None,
        *,
        admits: bool = False,
    ) -> tuple[bool, object]:
        """Undoes an operation, and rebuilds the job with the ranks that remain or join.

        Returns (True, result) if other ranks had already finished the operation and have sent its
        result. Otherwise returns (False, None), and the caller must run the operation again.
        """
        while True:
            start_s = time.monotonic()
            if reports is None:
                self._job.stop()
                operation.undo()
                reports = self._members.reconfigure(
                    None if self._lacks_state else self.num_committed, admits=admits
                )
                admits = False
            record_members(self._members.mesh.epoch, (rank for rank, _ in reports))
            try:
                counts = [count for _, count in reports if count is not None]
                self.is_aligned = min(counts) == max(counts)
                self._job.reconfigure()
                if len(counts) < len(reports):
                    self._transfer_state()

                result = None
                is_behind = self.num_committed < max(counts)
                if not self.is_aligned:
                    root = counts.index(max(counts))
                    if is_behind:
                        result = operation.receive(self._control, root)
                    else:
                        self._send_last(root)
                self._record({rank for rank, _ in reports}, time.monotonic() - start_s)
                return is_behind, result
            except Exception as error:
                if not self._members.is_rank_failure(error):
                    raise
                reports = None  # another rank is lost

    def _transfer_state(self) -> None:
        (count,) = self._control.broadcast_array(np.array([self.num_committed])).tolist()
        self._job.transfer_state()
        if self._lacks_state:
            self.num_committed = count
            self._lacks_state = False

    def _record(self, ranks: set[int], spent_s: float) -> None:
        lost = ", ".join(map(str, sorted(self._ranks - ranks)))
        joined = ", ".join(map(str, sorted(ranks - self._ranks)))
        self._ranks = ranks
        self.reconfigure_s += spent_s
        if self._control.rank == 0:
            news = ""
            if lost:
                news += f"Lost rank {lost}. "
            if joined:
                news += f"Rank {joined} has joined. "
            tell_wrapper(Kind.BECAME_FIRST)  # `tfdist run` shows this rank's output from now on
            _log.warning("%s%d ranks go on after %.2f s.", news, len(ranks), spent_s)
