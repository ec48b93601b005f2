"""The coordinator: barriers that check that all ranks are about to do the same thing."""

import atexit
import contextlib
import json
import logging
import os
import sys
import threading
import time
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import TracebackType
from typing import NamedTuple

import numpy as np

from tfdist._compat.patches import Patch, patch
from tfdist.cluster.events import Kind, tell_wrapper
from tfdist.cluster.settings import differences
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.exit_code import fail_at_exit
from tfdist.comm.health.consistency import are_equal, describe_error, mismatch, SAME_STEPS, terms
from tfdist.comm.health.monitor import Monitor, Wait
from tfdist.errors import RankMismatchError

_log = logging.getLogger(__name__)

_LEAVE_AFTER_ERROR_S = 10.0
_EXIT_DELAY_S = 1.0
_POLL_S = 0.2
# One integer counts the present ranks, the leaving ones, and those that stay after a failure.
_LEAVING = 2**21
_FAILED = 2**42
# Another integer counts join requests, preempted ranks, and ranks that have called `request`.
_PREEMPTED = 2**21
_REQUEST = 2**42
# A third counts the ranks with a fingerprint, those that stop training, and those that got SIGINT.
_STOPPING = 2**21
_INTERRUPTED = 2**42
_ANNOUNCED = "announce: "  # begins the text of a request that needs no serving
# Process-wide: `sys.excepthook` reports an uncaught exception to all of these.
_coordinators: list["Coordinator"] = []


class DataReport(NamedTuple):
    """Diagnoses why ranks have read different data."""

    facts: Callable[[], str]  # describes this rank's input
    # Builds the error message from the fingerprints and the facts of all ranks.
    explain: Callable[[Sequence[int], Sequence[str]], str]


class Coordinator:
    """A barrier that raises the same error on all ranks if they disagree.

    Mismatched collectives hang, or mix up data. So every step, and every other use of the network,
    begins with a barrier: an all-reduce of 136 bytes, which shows whether all ranks have the same
    purpose. If not, they all-gather their purposes. A rank whose script ends or fails also enters a
    barrier, with the reason.

    ```
    rank 0   barrier("fit: train_step")   barrier("fit: train_step")   both raise:
    rank 1   barrier("fit: train_step")   leave("ValueError: ...")     rank 1 left (ValueError...);
                                                                       rank 0 was about to ...
    ```

    Attributes:
        is_elastic: Whether the other ranks continue when one has failed.
        advice: How the error for different purposes begins.
        has_join_request: Whether a worker has asked this rank to join.
        has_join_requests: Whether a worker had asked any rank, as of the last barrier.
        is_preempted: Whether a signal has asked this rank to stop.
        is_any_preempted: Whether one had asked any rank, as of the last barrier.
        is_stopping: Whether `stop_training` was set on this rank, while others have continued.
        is_any_stopping: Whether any rank was stopping, as of the last barrier.
        is_interrupted: Whether this rank has deferred a SIGINT.
        is_any_interrupted: Whether any rank had, as of the last barrier.
        were_all_interrupted: Whether Ctrl-C has ended the last Keras method on all ranks together.
        weights_checksum: Returns a checksum of the weights that were trained outside of steps,
            which ranks compare when they leave.
        check_weights: Called on all ranks with `gather_texts` if those checksums differ. If it
            raises `RankMismatchError`, the process exits with an error.
        next_batch: A hash of up to 40 bits that describes the batch that this rank has read ahead.
        common_next_batch: That hash if all ranks had it, as of the last barrier; otherwise 0.
        state: A text that describes what this rank has changed since its last step.
        is_state_equal: Whether all ranks had the same `state`, as of the last barrier.
        owner: The thread that trains. Under Ray Train, that is not the main thread.
        monitor: Watches for ranks that stall or fail.
        serve: Called on all ranks together when some have made a `request`, with the text of each
            rank; empty for none.
    """

    def __init__(self, control: ControlPlane, *, is_elastic: bool = False) -> None:
        self._control = control
        self.is_elastic = is_elastic
        self.owner = threading.current_thread()
        self.advice = SAME_STEPS
        self._is_closed = control.size == 1 and not is_elastic
        self._end = ""  # why no barrier can succeed any more
        self._failure = ""
        self._leaver: threading.Thread | None = None  # leaves the job after that failure
        self._is_exiting = threading.Event()
        self._peer_has_left = False
        self.has_join_requests = False
        self.is_preempted = False
        self.is_any_preempted = False
        self.is_stopping = False
        self.is_any_stopping = False
        self.is_interrupted = False
        self.is_any_interrupted = False
        self.were_all_interrupted = False
        self.next_batch = 0
        self.common_next_batch = 0
        self.state = ""
        self.is_state_equal = True
        self.has_join_request: Callable[[], bool] = lambda: False
        self.serve: Callable[[Sequence[str]], None] = lambda requests: None
        self.weights_checksum: Callable[[], int] = lambda: 0
        self.check_weights: Callable[[Callable[[str], list[str]]], None] = lambda gather: None
        self.data = DataReport(
            str,
            lambda fingerprints, _: (
                f"All ranks must read the same data; fingerprints: {fingerprints}."
            ),
        )
        self.monitor = Monitor(control, self._release, is_elastic=is_elastic)
        self._requests: Sequence[str] = ()  # the last ones, by rank
        self._lacks_mailbox = True
        self._lock = threading.RLock()
        self._releaser: threading.Thread | None = None
        if not self._is_closed:
            self.monitor.start()
            self._watch_exit()

    @property
    def has_unshared_flag(self) -> bool:
        """Whether this rank has a reason to stop that no barrier has carried yet."""
        return (
            (self.is_preempted and not self.is_any_preempted)
            or (self.is_stopping and not self.is_any_stopping)
            or (self.is_interrupted and not self.is_any_interrupted)
        )

    def barrier(self, purpose: str, value: int = 0, fingerprint: int = 0) -> int:
        """Waits for all ranks, and returns the sum of their values.

        This is a collective: every rank must call it. It raises on all ranks if one has left.

        Args:
            purpose: What this rank is about to do; must be equal on all ranks.
            value: This rank's summand.
            fingerprint: Of the data that was read; must be equal on all ranks that have read any. 0
                for none.
        """
        if self._control.size == 1:
            self.has_join_requests = self.has_join_request()
            self.is_any_preempted = self.is_preempted
            self.is_any_stopping = self.is_stopping
            self.is_any_interrupted = self.is_interrupted
            self._postpone_joins()
            return value
        if self._end:
            raise RankMismatchError(
                "This call needs all ranks, but one has left the job.",
                call=purpose,
                cause=self._end,
            )
        return self._exchange(purpose, value, fingerprint)

    def gather(self, purpose: str, value: int) -> list[int]:
        """Runs a barrier, and returns the values of all ranks, by rank.

        This is a collective: every rank must call it.
        """
        return self.gather_arrays(purpose, np.array([value], np.int64)).tolist()

    def gather_arrays(self, purpose: str, array: np.ndarray) -> np.ndarray:
        """Runs a barrier, and returns the arrays of all ranks, of any lengths, joined by rank.

        This is a collective: every rank must call it.
        """
        self.barrier(purpose)
        return self._communicate(array, purpose)

    def all_to_all(self, purpose: str, messages: Mapping[int, bytes]) -> dict[int, bytes]:
        """Runs a barrier, and then `ControlPlane.all_to_all`.

        This is a collective: every rank must call it.
        """
        self.barrier(purpose)
        with self._reporting_lost_rank(purpose):
            return self._control.all_to_all(messages)

    def first_text(self, purpose: str, text: str) -> str:
        """Returns the text of the first rank that has one; only that text is sent.

        This is a collective: every rank must call it.
        """
        lengths = self.gather(purpose, len(text))
        is_first = not any(lengths[: self._control.rank])
        return max(self.gather_texts(text if is_first else ""))

    def request(self, text: str) -> None:
        """Has all ranks call `serve` once.

        The others need not expect it: they do so in their next barrier, or when they exit.
        """
        if self._is_closed:
            raise RankMismatchError(
                "This call needs the other ranks, but the job has ended or failed.", request=text
            )
        self.monitor.stop_vote.begin_request()
        self._exchange(text, is_request=True)

    def announce(self, text: str) -> list[str]:
        """Returns the text of each rank that calls this too; an empty one for those in a barrier.

        The others need not expect it. It serves those that make a `request`, until they are done.
        """
        while True:
            self.request(_ANNOUNCED + text)
            if not any(_to_serve(self._requests)):
                return [request.removeprefix(_ANNOUNCED) for request in self._requests]

    def compare(self, purpose: str, settings: dict[str, object]) -> None:
        """Raises unless the settings are equal on all ranks.

        This is a collective: every rank must call it. Settings are nested dictionaries and lists of
        plain values.
        """
        text = json.dumps(settings, sort_keys=True, default=str)
        if len(set(self.gather(f"compare settings: {purpose}", zlib.crc32(text.encode())))) == 1:
            return
        lines = differences([json.loads(text) for text in self.gather_texts(text)])
        raise RankMismatchError(
            f"All ranks must run {purpose} with the same settings: check that every host has the "
            "same script, data and packages.",
            differences=lines,
        )

    def leave(self, reason: str = "its script ended", *, is_needed: bool = False) -> None:
        """Announces that this rank joins no further collective, and serves the others' requests.

        Elastic ranks continue without it, so there it returns at once unless it `is_needed`.
        """
        if self._is_closed or (self.is_elastic and not is_needed):
            return
        self._is_closed = True
        try:
            self._leave_and_compare(reason)
        except RankMismatchError as error:
            if not self._failure:  # else the traceback has shown the reason
                _log.error("%s", error)

    def _leave_and_compare(self, reason: str) -> None:
        """Enters the last barrier, and compares the weights that undistributed loops have left."""
        if self._failure or self.is_elastic or self.monitor.interrupt.reason:
            self._exchange(reason, leaves=True)
            return
        self.state = str(self.weights_checksum())
        count = self._exchange(reason, 1, leaves=True)
        # A rank that has failed is not counted, and has sent no checksum.
        if count < self._control.size or self.is_state_equal:
            return
        try:
            self.check_weights(self.gather_texts)
        except RankMismatchError:
            fail_at_exit()
            raise
        if self._control.rank == 0:
            _log.warning(
                "The ranks end with different weights: an undistributed training loop ran on some "
                "of them only, or with different data, initial values or rounding. To train one "
                "model on all ranks, decorate the loop's step with @tfdist.data_parallel."
            )

    def reconfigure(self) -> None:
        """Continues with the remaining ranks."""
        self._is_closed = False
        self.has_join_requests = False

    def _release(self, number: int, reason: str) -> None:
        """Enters barrier `number` on a thread, while the script runs on.

        This releases the ranks that wait there for a `fit` that has raised on this rank.
        """

        def enter() -> None:
            with contextlib.suppress(RankMismatchError):
                self._reduce(Wait(reason, leaves=True), stays=True)

        with self._lock:
            is_free = self.monitor.waiting is None and not (
                self._releaser and self._releaser.is_alive()
            )
            if is_free and self.monitor.num_barriers < number:
                self.monitor.enter_barrier(Wait(reason))
                self._releaser = threading.Thread(target=enter, daemon=True, name="tfdist-release")
                self._releaser.start()

    def _exchange(
        self,
        text: str,
        value: int = 0,
        fingerprint: int = 0,
        *,
        leaves: bool = False,
        is_request: bool = False,
    ) -> int:
        while True:
            with self._lock:
                releaser = self._releaser
                if (
                    releaser is None
                    or releaser is threading.current_thread()
                    or not releaser.is_alive()
                ):
                    wait = Wait(text, leaves, is_request)
                    self.monitor.enter_barrier(wait)
                    break
            releaser.join()
        total = self._reduce(wait, value, fingerprint)
        # The mailbox opens no sooner, since Horovod's connections initialize TensorFlow.
        if self._lacks_mailbox and not leaves:
            self.monitor.mailbox = self._control.open_mailbox()
            self._lacks_mailbox = False
        return total

    def _encode_barrier(
        self, wait: Wait, value: int, fingerprint: int, *, stays: bool
    ) -> np.ndarray:
        """Returns the integers that this rank contributes to a barrier's all-reduce."""
        purpose_terms = terms(f"{wait.leaves} {wait.purpose}")
        flags = 0
        data_terms: Sequence[int] = (0, 0, 0, 0)
        if fingerprint:
            flags += 1
            data_terms = terms(str(fingerprint))
        if self.is_stopping:
            flags += _STOPPING
        if self.is_interrupted:
            flags += _INTERRUPTED

        asks = 0
        if not wait.leaves and self.has_join_request():
            asks += 1
        if self.is_preempted:
            asks += _PREEMPTED
        if wait.is_request:
            asks += _REQUEST

        presence = 1
        if wait.leaves:
            presence += _LEAVING
        if stays or self.monitor.interrupt.reason:
            presence += _FAILED
        sums = [*purpose_terms, flags, *data_terms, *terms(self.state)]
        return np.array([value, presence, asks, *sums, self.next_batch], np.int64)

    def _reduce(
        self, wait: Wait, value: int = 0, fingerprint: int = 0, *, stays: bool = False
    ) -> int:
        """Runs a barrier's all-reduce, serves requests, and raises if the ranks disagree."""
        text, leaves, is_request = wait
        local = self._encode_barrier(wait, value, fingerprint, stays=stays)
        interrupt = self.monitor.interrupt
        try:
            while True:
                total, present, all_asks, *sums, next_batches = self._communicate(
                    local.copy(), text, reduces=True
                ).tolist()
                if all_asks < _REQUEST or present >= _FAILED:
                    break
                requests = self.gather_texts(text if is_request else "")
                if any(_to_serve(requests)):
                    self.serve(_to_serve(requests))
                self._requests = requests
                self.monitor.stop_vote.end_request()
                if is_request:
                    return 0
                self.monitor.resume_barrier(wait)
        finally:
            self.monitor.exit_barrier()

        if is_request:
            # The request was refused, and so has ended the others' barrier.
            self.monitor.num_barriers += 1
        leaving, count = divmod(present % _FAILED, _LEAVING)  # a rank may have been lost since
        num_preempted, num_join_requests = divmod(all_asks % _REQUEST, _PREEMPTED)
        next_batch = int(local[-1])
        self.common_next_batch = next_batch if next_batches == next_batch * count else 0
        self.is_state_equal = are_equal(sums[9:], count)
        self.is_any_preempted = bool(num_preempted)
        self.has_join_requests = bool(num_join_requests)
        num_interrupted, flags = divmod(sums[4], _INTERRUPTED)
        num_stopping, num_fingerprints = divmod(flags, _STOPPING)
        self.is_any_interrupted = bool(num_interrupted)
        self.is_any_stopping = bool(num_stopping)
        self._postpone_joins()
        self.monitor.stop_vote.end_barrier()

        if present >= _FAILED and not leaving:
            interrupt.reason = max(self.gather_texts(interrupt.reason))
            interrupt.check()
        if not are_equal(sums[:4], count) and leaving < count:
            texts = self.gather_texts(text)
            has_failed = leaves and (stays or bool(self._failure))  # see `_release` for `stays`
            left, stayed, failed = self._communicate(
                np.array([[leaves, stays, has_failed]]), text
            ).T
            self._peer_has_left = bool(left.any()) and not stays
            error = mismatch(texts, left, self.advice, has_failure=bool(failed.any()))
            if (left != stayed).any():
                self._close(error)
            raise error
        if not are_equal(sums[5:9], num_fingerprints):
            facts = self.gather_texts(self.data.facts())
            fingerprints = self._communicate(np.array([fingerprint], np.int64), "compare data")
            raise RankMismatchError(self.data.explain(fingerprints.tolist(), facts))
        return int(total)

    def _postpone_joins(self) -> None:
        """Admits no worker just before a stop, of which it would not know."""
        if self.is_any_stopping or self.is_any_interrupted:
            self.has_join_requests = False

    def _communicate(self, array: np.ndarray, purpose: str, *, reduces: bool = False) -> np.ndarray:
        with self._reporting_lost_rank(purpose):
            if reduces:
                return self._control.all_reduce_array(array)
            return self._control.all_gather_array(array)

    @contextlib.contextmanager
    def _reporting_lost_rank(self, purpose: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            lost = RankMismatchError(
                f"Rank {self._control.rank} lost the connection to another rank. That rank died; "
                "its own output says why.",
                before=purpose,
                cause=f"{type(error).__name__}: {error}",
            )
            self._close(lost)
            raise lost from error

    def _close(self, error: RankMismatchError) -> None:
        """Notes that a rank is gone for good, so that no later barrier waits for it."""
        self._is_closed = True
        if not self.is_elastic:
            self._end = str(error)

    def gather_texts(self, text: str) -> list[str]:
        """Returns the texts of all ranks. This is a collective without a barrier of its own."""
        # One line of JSON for each rank, so that no lengths have to be sent first.
        line = np.frombuffer(f"{json.dumps(text)}\n".encode(), np.uint8)
        return [json.loads(line) for line in self._communicate(line, text).tobytes().splitlines()]

    @property
    def has_failed(self) -> bool:
        """Whether an uncaught exception is ending this process."""
        return bool(self._failure)

    def _record_failure(self, error: BaseException) -> None:
        """Notes an uncaught exception, and starts the thread on which this rank will leave."""
        self._failure = describe_error(error)

        def leave_at_exit() -> None:
            self._is_exiting.wait()
            self.leave(self._failure)

        # Python 3.12.0 to 3.12.2 start no thread in an exit handler.
        if self._leaver is None:
            self._leaver = threading.Thread(target=leave_at_exit, daemon=True, name="tfdist-leave")
            self._leaver.start()

    def _watch_exit(self) -> None:
        patch_excepthook()
        _coordinators.append(self)
        atexit.register(self.monitor.stop)
        atexit.register(self._leave_at_exit)
        os.register_at_fork(after_in_child=self._forget_in_child)
        if self.owner is not threading.main_thread():
            threading.Thread(
                target=self._leave_after, args=(self.owner,), daemon=True, name="tfdist-leave"
            ).start()

    def _forget_in_child(self) -> None:
        """Keeps a forked child, which shares this rank's connections, from leaving the job."""
        atexit.unregister(self.monitor.stop)
        atexit.unregister(self._leave_at_exit)
        _coordinators.clear()

    def _leave_after(self, owner: threading.Thread) -> None:
        """Leaves when the training thread ends in a process that lives on, as under Ray Train."""
        while owner.is_alive():  # threads that Python has not started cannot be joined
            time.sleep(_POLL_S)
        # If it failed, its launcher ends all ranks first, and reports why.
        time.sleep(_LEAVE_AFTER_ERROR_S)
        self.leave("its training function ended")

    def _leave_at_exit(self) -> None:
        # A launcher ends the job at the first failure, which should be that of the rank with the
        # cause. That rank may still be waiting for this one to leave, so the delay comes last.
        delay_s = 0.0
        if self._peer_has_left or self.monitor.interrupt.reason:
            delay_s = _EXIT_DELAY_S

        if self.were_all_interrupted and self._failure.startswith(KeyboardInterrupt.__name__):
            self.leave(self._failure)  # no rank is in a step, and some may be saving
        elif self._leaver is not None:
            self._leave_or_abort(self._leaver)
        else:
            self.leave()
        time.sleep(delay_s)

    def _leave_or_abort(self, thread: threading.Thread) -> None:
        # After an error the others may be in a step that this rank will never finish: then they
        # never reach the barrier.
        self._is_exiting.set()
        end_s = time.monotonic() + _LEAVE_AFTER_ERROR_S
        limit_s = time.monotonic() + self.monitor.timeout_s
        while thread.is_alive() and time.monotonic() < end_s:
            thread.join(_POLL_S)
            if self.monitor.unwinding:  # aborting would lose the checkpoint that a rank is writing
                end_s = min(time.monotonic(), limit_s) + _LEAVE_AFTER_ERROR_S
        if thread.is_alive():
            _log.error(
                "Rank %d failed (%s) while the others wait in a step; aborting the job.",
                self._control.rank,
                self._failure,
            )
            self._control.abort()


def _to_serve(requests: Sequence[str]) -> list[str]:
    return ["" if request.startswith(_ANNOUNCED) else request for request in requests]


@patch(
    "Exit handlers are not told whether an exception ends the process, and a failed rank must "
    "report that to the others.",
    targets={"sys": ["excepthook"]},
)
def patch_excepthook(patch: Patch) -> None:
    """Records an uncaught exception in every coordinator."""
    previous = sys.excepthook

    def record_failure(
        kind: type[BaseException], error: BaseException, trace: TracebackType | None
    ) -> None:
        for coordinator in _coordinators:
            coordinator._record_failure(error)
        previous(kind, error, trace)
        if _coordinators and isinstance(error, Exception):  # Ctrl-C is no failure
            # Exiting can take seconds, in which the others fail and the launcher kills this rank.
            tell_wrapper(Kind.UNCAUGHT)

    patch.set(sys, "excepthook", record_failure)
