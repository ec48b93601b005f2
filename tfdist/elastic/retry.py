"""What ranks do together, done again where one of them is gone in the midst of it."""

import logging
import pickle
import time
from collections.abc import Callable
from typing import Any

import numpy as np

from tfdist.comm.backends.control_plane import ControlPlane

_log = logging.getLogger(__name__)

_TRIES = 3


class Operation:
    """Something that all ranks do together, which each of them finishes whole or not at all.

    Args:
        do: Does it. Unless a subclass says otherwise, it changes nothing on any rank, and gives the same result to all.

    Attributes:
        admits: Whether others may join before it.
    """

    admits = False

    def __init__(self, do: Callable[[], Any]) -> None:
        self.do = do

    def undo(self) -> None:
        """Goes back to where it began, any number of times; `do` has failed."""

    def tell(self, result: Any, control: ControlPlane, root: int) -> None:
        """Called on ranks that have finished it: `root` gives the others what came out, as it was then."""
        control.broadcast_bytes(pickle.dumps(result), root)

    def hear(self, control: ControlPlane, root: int) -> Any:
        """Called meanwhile on ranks that have not; returns the result."""
        return pickle.loads(control.broadcast_bytes(b"", root))


class Retrier:
    """Lets the ranks that are left go on where one is gone.

    ```
    a rank can finish attempt n only when all have begun it, so when one is gone, each of the others has
    finished n - 1    all of them: they undo what they have done of n, and do it again without the one that is gone
    finished n        some of them: they tell the others what came out of n, and all go on with n + 1
    ```

    Before some attempts, others may join, who are told what the first rank knows.

    Args:
        control: Reaches the other ranks.
        members: Regroups them.
        job: What else changes with the ranks.

    ```
    job.is_active()     whether attempts are made now; else a rank that is gone ends the job
    job.has_join_requests()    whether others want to join; the same on all ranks
    job.stop()          called before all regroup: nothing may be sent any more
    job.go_on()         called when other ranks are there
    job.greet()         lets those who have joined know what rank 0 knows; called on all ranks
    ```

    Attributes:
        finished: How many attempts this rank has finished; None for a guest that has not heard it yet.
        reconfigure_s: How long it has taken in all to go on when ranks were lost, or came.
    """

    def __init__(self, control: ControlPlane, members: Any, job: Any) -> None:
        self._control, self._members, self._job = control, members, job
        self.finished: Any = 0
        self.reconfigure_s, self._is_running = 0.0, False
        self._ranks = set(range(control.size))
        self._last: tuple[Operation, Any] = (Operation(lambda: None), None)

    def run(self, attempt: Operation) -> Any:
        """Does something with all ranks, or with those that are left; what it does in turn is a part of it."""
        if self._is_running or not self._job.is_active():
            return attempt.do()
        self._is_running = True
        try:
            result = self._run(attempt)
        finally:
            self._is_running = False
        self.finished, self._last = self.finished + 1, (attempt, result)
        return result

    def enter(self) -> None:
        """Joins the others, as a guest."""
        self.finished, self._is_running = None, True
        try:
            self._regroup(Operation(lambda: None), self._members.enter())
        finally:
            self._is_running = False

    def _run(self, attempt: Operation) -> Any:
        is_done, result = False, None
        if attempt.admits and self._job.has_join_requests():
            is_done, result = self._regroup(attempt, admits=True)
        in_vain = 0
        while not is_done:
            ranks = self._ranks
            try:
                return attempt.do()
            except Exception as error:
                # What fails again and again though all are there has another cause.
                if not self._members.are_missed(error) or in_vain == _TRIES:
                    raise
            is_done, result = self._regroup(attempt)
            in_vain = in_vain + 1 if ranks == self._ranks else 0
        return result

    def _regroup(self, attempt: Operation, said: Any = None, *, admits: bool = False) -> tuple[bool, Any]:
        """Whether this rank was behind, and the attempt's result if it was; `said` is what the others have, if it is known."""
        while True:
            begun_s = time.monotonic()
            if said is None:
                self._job.stop()
                attempt.undo()
                said, admits = self._members.regroup(self.finished, admits=admits), False
            try:
                self._job.go_on()
                finished = [number for _, number in said if number is not None]
                if len(finished) < len(said):
                    (told,) = self._control.broadcast_array(np.array([self.finished or 0])).tolist()
                    self._job.greet()
                    self.finished = told if self.finished is None else self.finished
                result = self._catch_up(attempt, finished) if min(finished) < max(finished) else None
                spent_s = time.monotonic() - begun_s
                self.reconfigure_s += spent_s
                news = self._news(said)
                if self._control.rank == 0:
                    # `tfdist run` shows what this rank writes from now on.
                    _log.warning("%s%d ranks go on after %.2f s.", news, len(said), spent_s)
                return self.finished < max(finished), result
            except Exception as error:
                if not self._members.are_missed(error):
                    raise
                said = None  # another one is gone

    def _news(self, said: list[tuple[int, Any]]) -> str:
        before, self._ranks = self._ranks, {rank for rank, _ in said}
        lost, joined = (", ".join(map(str, sorted(ranks))) for ranks in (before - self._ranks, self._ranks - before))
        return (f"Lost rank {lost}. " if lost else "") + (f"Rank {joined} has joined. " if joined else "")

    def _catch_up(self, attempt: Operation, finished: list[int]) -> Any:
        root = finished.index(max(finished))
        if self.finished < max(finished):
            return attempt.hear(self._control, root)
        done, result = self._last
        return done.tell(result, self._control, root)
