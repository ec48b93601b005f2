"""The thread by which ranks reach each other between barriers, and while collectives hang."""

import collections
import contextlib
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Collection, Iterator
from types import FrameType
from typing import NamedTuple

from tfdist.cluster.events import shown_at_once
from tfdist.cluster.launch import STALL_TIMEOUT, timeout_s
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.backends.interrupt import Interrupt
from tfdist.comm.backends.mailbox import Mailbox, Message
from tfdist.comm.health.activity import (
    Activity,
    current_frames,
    find_activity,
    is_in_callback,
    place_in_line,
    running_function,
    stalled_ranks,
    Status,
)
from tfdist.comm.health.consistency import describe_error
from tfdist.comm.health.stop_vote import StopVote
from tfdist.errors import CompilationError, RankMismatchError

_log = logging.getLogger(__name__)

_DEFAULT_TIMEOUT_S = 1800  # as PyTorch's for Gloo
_WARN_AFTER_S = 60.0
_ANSWER_S = 3.0
# The delay before interrupting a rank, which may just be slower than the failed one, and about to
# raise the same error.
_INTERRUPT_S = 1.9
_ABORT_S = 2.7
# The time for a call to return if it does not need the lost rank, or notices the loss.
_LOST_S = 5.0
_FLUSH_S = 0.5  # for the last message and log line to get out
_POLL_S = 0.2
_POLLS_PER_TURN = 5  # for one rank's question to reach those whose turn is next
_READS_PER_POLL_IN_VOTE = 40
_MAX_NAMED = 8


class Wait(NamedTuple):
    """A barrier that this rank is in."""

    purpose: str
    leaves: bool = False
    is_request: bool = False


class _Failure(NamedTuple):
    """An exception that has ended a rank's `fit`."""

    fit: list[int]
    barriers: int
    steps: int
    reason: str
    in_step: bool
    compile_s: float


class _Question(NamedTuple):
    """Why a rank asks all other ranks for their status."""

    barriers: int
    is_overdue: bool  # whether it may abort the job; otherwise it warns
    leaves: bool


class Monitor:
    """Ends a job that stalls, and tells ranks that `fit` has raised on another.

    It sends nothing while training proceeds.

    ```
    no progress    a waiting rank asks all for their status, and names those that are silent or busy
                   (ranks take turns, and those that are asked leave the report to the asker)
    fit raises     that rank reports how far it came. Ranks that raise alike never get further.
                   One that does, and waits
                     in a barrier    has the failed rank `release` it, and raises;
                                     the job stays usable
                     within a step   interrupts its transports, and raises; so do later barriers
                     in a library    aborts the job, since Horovod and NCCL cannot be interrupted
    a rank dies    one that then stays in a call into TensorFlow aborts the job,
                   since NCCL would wait forever
    ```

    Attributes:
        mailbox: None until the first barrier, and in elastic jobs.
        stop_vote: The vote on `stop_training`; the monitor is its `VoteChannel`, except in elastic
            jobs.
        num_barriers: How many barriers this rank has entered.
        graphs_can_block: Whether graphs hold a library's collectives, so that waiting looks like
            computing.
        aborts_on_lost_rank: Whether TensorFlow's collectives are in use, which do not notice that a
            rank has died.
        unwinding: The ranks that have failed but are still in `fit`, for example to finish a
            checkpoint.
        heartbeat: Is called from time to time while this rank works in a long callback.
    """

    def __init__(
        self, control: ControlPlane, release: Callable[[int, str], None], *, is_elastic: bool
    ) -> None:
        self._control = control
        self._release = release
        self._is_elastic = is_elastic
        self.timeout_s = timeout_s(os.environ, STALL_TIMEOUT, _DEFAULT_TIMEOUT_S) or math.inf
        self._is_explicit = bool(os.environ.get(STALL_TIMEOUT))
        self.mailbox: Mailbox | None = None
        self.interrupt = control.tensor_interrupt or Interrupt()
        self.stop_vote = StopVote(self)
        self.graphs_can_block = True
        self.unwinding = set[int]()
        self.heartbeat: Callable[[], None] | None = None
        self.aborts_on_lost_rank = False
        self._lost_ranks: list[int] = []
        self._blocked_frame: FrameType | None = None
        self._blocked_s = 0.0
        self.waiting: Wait | None = None
        self.num_barriers = 0
        self._steps = 0  # since the last barrier
        self._finished_steps = 0  # in this `fit`
        self._idle_s = 0.0
        self._asked_s = 0.0
        self._is_reported = False  # whether any rank has warned of this wait
        self._stuck_s = 0.0
        self._called_s = 0.0
        self._function: FrameType | None = None
        self._method = ""
        self._have_all_entered = False
        self._training_thread = threading.get_ident()
        # A `fit` is known by the barriers before it, and the attempts since the last one.
        self._fit = [0, 0]
        self._reason = ""
        self._failures: dict[int, _Failure] = {}
        self._statuses: dict[int, Status] = {}
        self._stop_steps: dict[int, int] = {}
        self._outgoing: collections.deque[Message] = collections.deque()
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True, name="tfdist-monitor")

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Ends the thread, which must not call MPI while the interpreter shuts down."""
        self._stopped.set()
        self._thread.join(_ANSWER_S)

    @contextlib.contextmanager
    def watching(
        self, method: str, is_in_step: Callable[[BaseException], bool]
    ) -> Iterator[Callable[[BaseException], None]]:
        """Watches a Keras method, and yields a function that reports an error to other ranks early.

        An error of `fit` is otherwise reported only when it leaves this block.

        `is_in_step` says whether an error may have left a step's collectives unfinished.
        """

        def announce(error: BaseException) -> None:
            if self._method == "fit" and self.mailbox is not None:
                self._method = ""
                self._reason = describe_error(error)
                compile_s = self._idle_s if isinstance(error, CompilationError) else 0.0
                failure = _Failure(
                    self._fit,
                    self.num_barriers,
                    self._steps,
                    self._reason,
                    is_in_step(error),
                    compile_s,
                )
                self._outgoing.append({"failed": failure})

        if self._method:
            yield lambda error: None
            return
        if method == "fit":
            attempt = 0
            if self._fit[0] == self.num_barriers:
                attempt = self._fit[1] + 1
            self._fit = [self.num_barriers, attempt]
            self._steps = 0
            self._finished_steps = 0
            self._stop_steps = {}
        self._note_progress()
        self._method = method
        self._have_all_entered = False
        self._training_thread = threading.get_ident()
        try:
            yield announce
        except BaseException as error:
            announce(error)
            if self.mailbox:
                self._outgoing.append({"unwound": True})
            raise
        finally:
            self._method = ""

    def enter_barrier(self, wait: Wait) -> None:
        self.resume_barrier(wait)
        if not wait.is_request:
            self._steps = 0
            self.num_barriers += 1
            if not self._is_elastic:
                # A rank that still votes would never get here, and so not report a mismatch.
                self.stop_vote.decline(epoch=-1, batch=-1)

    def resume_barrier(self, wait: Wait) -> None:
        self._note_progress()
        self.waiting = wait

    def exit_barrier(self) -> None:
        self._note_progress()
        self.waiting = None
        self._have_all_entered = True

    def begin_step(self) -> None:
        """Raises if local steps have taken this rank past the point where another has failed."""
        self._note_progress()
        for rank, failure in self._current_failures():
            if self._is_past(failure):
                message = "A rank has failed, and the others cannot continue without it."
                raise RankMismatchError(message, ranks=f"rank {rank} left ({failure.reason})")
        self._steps += 1

    def end_local_step(self, *, wants_barrier: bool) -> bool:
        """Returns whether all ranks hold a barrier after this step.

        When one rank wants a barrier, every rank proposes its own next step, and the barrier
        follows the latest of these steps.
        """
        if wants_barrier and self.mailbox is not None:
            self._propose_stop()
        with self._lock:
            self._finished_steps += 1
        if self._control.rank not in self._stop_steps:
            return False
        while len(self._stop_steps) < self._control.size:
            time.sleep(_POLL_S / 10)
        if self._finished_steps < max(self._stop_steps.values()):
            return False
        self._stop_steps = {}  # training may continue, and need another barrier
        return True

    def clock(self) -> int:
        return self.num_barriers

    def voters(self) -> Collection[int]:
        if self.mailbox is None:  # the script has to stop all ranks alike
            return ()
        return set(range(self._control.size)) - {self._control.rank}

    def send_vote(self, message: Message) -> None:
        self._outgoing.append({"vote": message})

    def has_lost_voter(self, ranks: Collection[int], waited_s: float) -> bool:
        del waited_s  # `_check_stall` limits it
        failed = {rank for rank, _ in self._current_failures()}
        return any(rank in failed or rank in self._lost_ranks for rank in ranks)

    def _propose_stop(self) -> None:
        with self._lock:
            if self._control.rank not in self._stop_steps:
                self._stop_steps[self._control.rank] = self._finished_steps + 1
                self._outgoing.append({"stop": self._finished_steps + 1, "fit": self._fit})

    def _note_progress(self) -> None:
        self._idle_s = 0.0
        self._asked_s = 0.0
        self._is_reported = False
        self._stuck_s = 0.0
        self._called_s = 0.0
        self._function = None

    def _note_calls(self) -> None:
        """Restarts the timers when the training thread enters or leaves a function call.

        A rank that moves between TensorFlow functions, as in a callback, does not hang in a
        collective.
        """
        function = running_function(self._training_thread)
        if function is not self._function:
            self._function = function
            self._called_s = self._idle_s
            self._stuck_s = 0.0

    def _current_failures(self) -> list[tuple[int, _Failure]]:
        return [
            (rank, failure)
            for rank, failure in self._failures.items()
            if failure.fit == self._fit and self._method == "fit"
        ]

    def _is_past(self, failure: _Failure) -> bool:
        return (self.num_barriers, self._steps) > (failure.barriers, failure.steps)

    def _status(self) -> Status:
        return Status(*find_activity(self._training_thread), self.num_barriers, self._idle_s)

    def _run(self) -> None:
        while self._poll():
            self._check_failures()
            self._check_lost_ranks()
            self._note_callback()
            self._check_stall()

    def _poll(self) -> bool:
        """Sleeps, then receives and sends messages; returns False once the monitor is stopped."""
        num_reads = _READS_PER_POLL_IN_VOTE if self.stop_vote.is_open else 1
        for _ in range(num_reads):
            if self._stopped.wait(_POLL_S / num_reads):
                return False
            self._exchange_messages()
        self._idle_s += _POLL_S  # not by the clock: a scheduler may suspend the whole job
        return True

    def _exchange_messages(self) -> None:
        if self.mailbox:
            for rank, message in self.mailbox.receive():
                self._handle(rank, message)
        while self._outgoing:
            self._send(self._outgoing.popleft())

    def _send(self, message: Message, *ranks: int) -> None:
        """Sends to some ranks, by default to all others."""
        for rank in ranks or range(self._control.size):
            if self.mailbox is not None and rank != self._control.rank:
                self.mailbox.send(rank, message)

    def _handle(self, rank: int, message: Message) -> None:
        match message:
            case {"ask": question}:
                self._send({"status": self._status()}, rank)
                self._leave_to_asker(_Question(*question))
            case {"status": status}:
                self._statuses[rank] = Status(*status)
            case {"failed": failure}:
                # The training thread may be iterating.
                self._failures = {**self._failures, rank: _Failure(*failure)}
                self.unwinding.add(rank)
            case {"lost": _}:
                self._lost_ranks.append(rank)
            case {"unwound": _}:
                self.unwinding.discard(rank)
            case {"release": number, "fit": self._fit}:
                self._release(number, self._reason)
            case {"stop": step, "fit": self._fit}:
                self._propose_stop()
                self._stop_steps[rank] = step
            case {"vote": vote}:
                self.stop_vote.receive(rank, vote)
            case {"abort": reason, "is_stall": is_stall}:
                self._abort(reason, is_stall=is_stall, tells_others=False)

    def _check_failures(self) -> None:
        # These are read before the failures, or they might belong to the next `fit`.
        number = self.num_barriers
        wait = self.waiting
        failures = self._current_failures()
        if wait is not None:
            self._request_release(number, wait, failures)
            return

        for rank, failure in failures:
            if failure.in_step or self._is_past(failure):
                self._end_stuck_step(rank, failure)
                return

    def _request_release(
        self, number: int, wait: Wait, failures: list[tuple[int, _Failure]]
    ) -> None:
        """Asks the failed ranks to enter the barrier in which this rank waits."""
        if failures:
            self._stuck_s += _POLL_S
        if wait.is_request:
            # A request is served in the next barrier, which the failed rank's script may soon
            # enter.
            number += 1
        for rank, failure in failures:
            if number > failure.barriers and (not wait.is_request or self._stuck_s > _INTERRUPT_S):
                self._send({"release": number, "fit": failure.fit}, rank)

    def _end_stuck_step(self, rank: int, failure: _Failure) -> None:
        """Interrupts a step that has waited too long for a failed rank, or aborts the job."""
        self._note_calls()
        activity = self._status().activity
        is_waiting = activity == Activity.WAITING
        if is_waiting or (activity == Activity.GRAPH and failure.in_step and self.graphs_can_block):
            self._stuck_s += _POLL_S
        else:
            self._stuck_s = 0.0

        # What does not compile fails on all ranks, so these get twice the time that the first
        # one took.
        compile_s = failure.compile_s if activity == Activity.GRAPH else 0
        if self._stuck_s > _INTERRUPT_S and is_waiting and not self.interrupt.reason:
            self.interrupt.reason = f"rank {rank} left ({failure.reason})"
        elif self._stuck_s > max(_ABORT_S, compile_s):
            self._abort(
                f"Rank {rank} failed ({failure.reason}) while the others wait in a step; "
                "aborting the job."
            )

    def _check_lost_ranks(self) -> None:
        if not (self.aborts_on_lost_rank and self._lost_ranks):
            return
        frame = current_frames().get(self._training_thread)
        if (
            frame is None
            or frame is not self._blocked_frame
            or self._status().activity == Activity.PYTHON
        ):
            self._blocked_frame = frame
            self._blocked_s = 0.0
            return
        self._blocked_s += _POLL_S
        if self._blocked_s > _LOST_S:
            self._abort(
                f"Rank {self._lost_ranks[0]} has died or is unreachable while the others wait in "
                "a step; aborting the job."
            )

    def _note_callback(self) -> None:
        """Counts time in a callback as progress, unless the user has set a time-out."""
        if self._is_explicit or not self._method or self.waiting is not None:
            return
        # Stacks are inspected late, so that steps pay nothing.
        if self._idle_s < self.timeout_s / 8 or not is_in_callback(self._training_thread):
            return
        activity = self._status().activity
        if activity == Activity.WAITING:
            return
        if activity == Activity.GRAPH and self.graphs_can_block:
            # A single call that never returns may hang in a collective.
            previous = self._function
            self._note_calls()
            if previous is None or previous is self._function:
                return

        self._note_progress()
        heartbeat = self.heartbeat
        if heartbeat is not None:
            heartbeat()

    def _leave_to_asker(self, question: _Question) -> None:
        """Skips this rank's own status query if another rank's query will have the same result."""
        wait = self.waiting
        if not question.is_overdue:
            if wait and question.barriers == self.num_barriers:
                self._is_reported = True
        # The job goes on if this rank is not overdue yet, or if the asker only waits to exit.
        elif self._idle_s > self.timeout_s and (not question.leaves or (wait and wait.leaves)):
            self._asked_s = self._idle_s

    def _delay_s(self) -> float:
        """Returns how long this rank waits for its turn to ask the other ranks for their status.

        Each turn includes twice as many ranks as the turn before it.
        """
        if self.mailbox is None:
            return 0.0
        turn = place_in_line(self._control.rank, self._control.size).bit_length()
        return turn * _POLLS_PER_TURN * _POLL_S

    def _warn_after_s(self) -> float:
        """Returns after how many seconds of waiting this rank logs a warning."""
        if self.mailbox is not None or self._control.late_ranks():
            return _WARN_AFTER_S
        # It can name nobody, nor learn that another has warned. So such ranks warn one by one.
        return _WARN_AFTER_S * max(1, place_in_line(self._control.rank, self._control.size))

    def _check_stall(self) -> None:
        wait = self.waiting
        idle_s = self._idle_s
        rank = self._control.rank
        # Outside of Keras's methods, and until all have entered one, a rank may be working alone.
        is_limited = not self._is_elastic and (
            (self._method and self._have_all_entered) or (self._is_explicit and wait)
        )
        # Calls are inspected only after half of the time-out, so that steps pay nothing.
        if is_limited and wait is None and idle_s > self.timeout_s / 2:
            self._note_calls()
            is_limited = idle_s > self._called_s + self.timeout_s / 2
        if idle_s <= min(self.timeout_s, _WARN_AFTER_S):
            return
        waited_s = idle_s - self._delay_s()
        warn_after_s = self._warn_after_s()
        is_overdue = bool(is_limited) and waited_s > max(
            self.timeout_s, self._asked_s + self.timeout_s / 10
        )
        if is_overdue:
            self._asked_s = idle_s
        elif wait and not self._is_reported and waited_s > warn_after_s:
            self._is_reported = True
        else:
            return
        if wait is None and self._status().activity == Activity.PYTHON:
            return  # if any rank waits for this one, it will ask
        question = _Question(self.num_barriers, is_overdue, bool(wait and wait.leaves))
        stalled = self._find_stalled(question)
        if self._idle_s < idle_s or self._stopped.is_set():
            return

        descriptions = [f"rank {other} ({what})" for other, what in stalled.items()]
        whom = ", ".join(descriptions[:_MAX_NAMED]) or "other ranks"
        # The chief may save for long.
        is_alive = question.leaves and stalled.keys() <= self._statuses.keys()
        if (
            is_overdue
            and not is_alive
            and all(status.idle_s > self.timeout_s for status in self._statuses.values())
        ):
            self._abort(
                f"Rank {rank} has waited {self.timeout_s:g} s for {whom}; aborting the job. If it "
                f"is only slow, raise {STALL_TIMEOUT} or `tfdist run --stall-timeout`; 0 is no "
                "limit.",
                is_stall=True,
            )
        elif wait and not is_overdue:
            with shown_at_once():
                _log.warning(
                    "Rank %d has waited %g s for %s, about to: %s.",
                    rank,
                    warn_after_s,
                    whom,
                    wait.purpose,
                )

    def _find_stalled(self, question: _Question) -> dict[int, str]:
        self._statuses = {self._control.rank: self._status()}
        if self.mailbox is None:
            return dict.fromkeys(self._control.late_ranks(), "has not reached the barrier")
        self._send({"ask": question})
        for _ in range(round(_ANSWER_S / _POLL_S)):
            if len(self._statuses) == self._control.size or not self._poll():
                break
        return stalled_ranks(self._statuses, self._control.size)

    def _abort(self, reason: str, *, is_stall: bool = False, tells_others: bool = True) -> None:
        # Rank 0, whose output is the one shown, may be the rank that stalls.
        with shown_at_once() if is_stall else contextlib.nullcontext():
            _log.error("%s", reason)
        if tells_others:  # without a launcher, nothing else would end a rank that hangs
            self._send({"abort": reason, "is_stall": is_stall})
        self._stopped.set()
        time.sleep(_FLUSH_S)
        self._control.abort()
