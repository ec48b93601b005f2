"""The coordinator: barriers that check that all ranks are about to do the same thing."""

import atexit
import functools
import json
import logging
import sys
import threading
import time
import zlib
from collections.abc import Callable, Sequence
from types import TracebackType
from typing import NamedTuple

import numpy as np

from tfdist._compat.patches import Patch, patch
from tfdist.cluster.settings import differences
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.errors import RankMismatchError

_log = logging.getLogger(__name__)

_WARN_AFTER_S = 60.0
_LEAVE_AFTER_ERROR_S = 10.0
_EXIT_DELAY_S = 1.0
_POLL_S = 0.2
_LEAVING = 2**32  # more than there are ranks, so that one integer counts both the present and the leaving ones
_REQUEST = 2**32  # likewise for join requests and those of `request`
_coordinators: list["Coordinator"] = []  # process-wide, as `sys.excepthook` is, which reports to them


class DataReport(NamedTuple):
    """Diagnoses why ranks have read different data."""

    facts: Callable[[], str]  # describes this rank's input
    explain: Callable[[Sequence[int], Sequence[str]], str]  # given the fingerprints and the facts of all ranks


class Coordinator:
    """A barrier with a consistency check, which raises the same error on all ranks if they disagree.

    Mismatched collectives hang, or mix up data. So every step, and every other use of the network, begins with a barrier: an
    all-reduce of 96 bytes, which shows whether all ranks have the same purpose. If not, they all-gather their purposes. A rank
    whose script ends or fails also enters a barrier, with the reason.

    ```
    rank 0   barrier("fit: train_step")   barrier("fit: train_step")   both raise:
    rank 1   barrier("fit: train_step")   leave("ValueError: ...")     rank 1 left (ValueError: ...); rank 0 was about to ...
    ```

    Attributes:
        is_elastic: Whether the other ranks continue when one has failed.
        has_join_request: Whether a worker has asked this rank to join.
        has_join_requests: Whether a worker had asked any rank, as of the last barrier.
        serve: Called on all ranks together when some have made a `request`, with the text of each rank; empty for none.
    """

    def __init__(self, control: ControlPlane, *, is_elastic: bool = False) -> None:
        self._control, self.is_elastic = control, is_elastic
        self._is_closed = control.size == 1 and not is_elastic
        self._failure = ""
        self._peer_has_left = self.has_join_requests = False
        self.has_join_request: Callable[[], bool] = lambda: False
        self.serve: Callable[[Sequence[str]], None] = lambda requests: None
        self.data = DataReport(str, lambda fingerprints, _: f"All ranks must read the same data; fingerprints: {fingerprints}.")
        if not self._is_closed:
            self._watchdog = _Watchdog(control)
            self._watch_exit()

    def barrier(self, purpose: str, value: int = 0, fingerprint: int = 0) -> int:
        """Waits for all ranks, and returns the sum of their values; raises on all of them if one has left.

        Args:
            purpose: What this rank is about to do; must be equal on all ranks.
            value: This rank's summand.
            fingerprint: Of the data that was read; must be equal on all ranks that have read any. 0 for none.
        """
        if self._control.size == 1:
            self.has_join_requests = self.has_join_request()
            return value
        return self._exchange(purpose, value, fingerprint)

    def gather(self, purpose: str, value: int) -> list[int]:
        """A barrier that returns the values of all ranks, by rank."""
        self.barrier(purpose)
        return self._communicate(np.array([value], np.int64), purpose).tolist()

    def request(self, text: str) -> None:
        """Has all ranks call `serve` once. The others need not expect it: they do so in their next barrier, or when they exit."""
        if self._is_closed:
            raise RankMismatchError("This needs the other ranks, and the job has ended or failed.", request=text)
        self._exchange(text, is_request=True)

    def compare(self, purpose: str, settings: dict[str, object]) -> None:
        """Raises unless the settings, nested dictionaries and lists of plain values, are equal on all ranks."""
        text = json.dumps(settings, sort_keys=True, default=str)
        if len(set(self.gather(f"compare settings: {purpose}", zlib.crc32(text.encode())))) == 1:
            return
        lines = differences([json.loads(text) for text in self._gather_texts(text)])
        self._is_closed = True
        raise RankMismatchError(
            f"All ranks must run {purpose} with the same settings: check that every host has the same script, data and packages.",
            differences=lines,
        )

    def leave(self, reason: str = "its script ended") -> None:
        """Tells the other ranks that this one joins no further collective."""
        if self._is_closed or self.is_elastic:  # elastic ranks continue without it
            return
        self._is_closed = True
        try:
            self._exchange(reason, leaves=True)
        except RankMismatchError as error:
            if not self._failure:  # else the traceback has shown the reason
                _log.error("%s", error)

    def reconfigure(self) -> None:
        """Continues with the remaining ranks."""
        self._is_closed = self.has_join_requests = False

    def _exchange(self, text: str, value: int = 0, fingerprint: int = 0, *, leaves: bool = False, is_request: bool = False) -> int:
        self._watchdog.waiting = (time.monotonic(), text)
        purpose_terms = terms(f"{leaves} {text}")
        data_terms = (1, *terms(str(fingerprint))) if fingerprint else (0, 0, 0, 0, 0)
        asks = (not leaves and self.has_join_request()) + is_request * _REQUEST
        local = np.array([value, 1 + leaves * _LEAVING, asks, *purpose_terms, *data_terms], np.int64)
        while True:
            total, present, join_requests, *sums = self._communicate(local.copy(), text, reduces=True).tolist()
            if join_requests < _REQUEST:
                break
            self.serve(self._gather_texts(text if is_request else ""))
            self._watchdog.waiting = None if is_request else (time.monotonic(), text)
            if is_request:
                return 0
        leaving, count = divmod(present, _LEAVING)  # a rank may have been lost since
        self.has_join_requests = join_requests > 0
        self._watchdog.waiting = None
        if not are_equal(sums[:4], count) and leaving < count:
            texts, left = self._gather_texts(text), self._communicate(np.array([leaves]), text)
            self._is_closed, self._peer_has_left = True, bool(left.any())
            raise _mismatch(texts, left)
        if not are_equal(sums[5:], sums[4]):
            facts = self._gather_texts(self.data.facts())
            fingerprints = self._communicate(np.array([fingerprint], np.int64), "compare data")
            self._is_closed = True
            raise RankMismatchError(self.data.explain(fingerprints.tolist(), facts))
        return int(total)

    def _communicate(self, array: np.ndarray, purpose: str, *, reduces: bool = False) -> np.ndarray:
        try:
            return self._control.all_reduce_array(array) if reduces else self._control.all_gather_array(array)
        except Exception as error:
            self._is_closed = True
            raise RankMismatchError(
                f"Rank {self._control.rank} lost the connection to another rank. That rank died; its own output says why.",
                before=purpose,
                cause=f"{type(error).__name__}: {error}",
            ) from error

    def _gather_texts(self, text: str) -> list[str]:
        # One line of JSON for each rank, so that no lengths have to be sent first.
        line = np.frombuffer(f"{json.dumps(text)}\n".encode(), np.uint8)
        return [json.loads(line) for line in self._communicate(line, text).tobytes().splitlines()]

    @property
    def has_failed(self) -> bool:
        """Whether an uncaught exception is ending this process."""
        return bool(self._failure)

    def _watch_exit(self) -> None:
        patch_excepthook()
        _coordinators.append(self)
        atexit.register(self._leave_at_exit)
        owner = threading.current_thread()
        if owner is not threading.main_thread():
            threading.Thread(target=self._leave_after, args=(owner,), daemon=True, name="tfdist-leave").start()

    def _leave_after(self, owner: threading.Thread) -> None:
        """Leaves when the training thread ends in a process that lives on, as under Ray Train."""
        while owner.is_alive():  # threads that Python has not started cannot be joined
            time.sleep(_POLL_S)
        time.sleep(_LEAVE_AFTER_ERROR_S)  # if it failed, its launcher ends all ranks first, and reports why
        self.leave("its training function ended")

    def _leave_at_exit(self) -> None:
        if self._peer_has_left:
            # A launcher ends the job at the first failure, which should be that of the rank with the cause.
            time.sleep(_EXIT_DELAY_S)
        if not self._failure:
            self.leave()
            return
        # After an error the others may be in a step that this rank will never finish: then they never reach the barrier.
        thread = threading.Thread(target=self.leave, args=(self._failure,), daemon=True)
        thread.start()
        thread.join(_LEAVE_AFTER_ERROR_S)
        if thread.is_alive():
            _log.error("Rank %d failed (%s) while the others wait in a step; aborting the job.", self._control.rank, self._failure)
            self._control.abort()


@patch("Exit handlers are not told whether an exception ends the process, and a failed rank must report that to the others.")
def patch_excepthook(patch: Patch) -> None:
    """Records an uncaught exception in every coordinator."""
    previous = sys.excepthook

    def record_failure(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        for coordinator in _coordinators:
            coordinator._failure = f"{kind.__name__}: {error}".splitlines()[0][:400]
        previous(kind, error, trace)

    patch.set(sys, "excepthook", record_failure)


def _mismatch(texts: Sequence[str], left: np.ndarray) -> RankMismatchError:
    gone = [f"rank {rank} left ({text})" for rank, text in enumerate(texts) if left[rank]]
    present = [f"rank {rank} was about to: {text}" for rank, text in enumerate(texts) if not left[rank]]
    if any(left[rank] and not text.endswith("ended") for rank, text in enumerate(texts)):
        return RankMismatchError("A rank has failed, and the others cannot continue without it.", ranks="; ".join(gone + present))
    return RankMismatchError(
        "Every rank must run the same steps: call fit, evaluate and predict on all ranks, with the same data and epochs, and give "
        "callbacks that stop training, such as EarlyStopping, to all ranks.",
        ranks="; ".join(gone + present),
    )


@functools.lru_cache(maxsize=64)
def terms(text: str) -> tuple[int, int, int, int]:
    """Four integers whose sums over ranks show whether all have the same text.

    ```
    a, b = the two halves of a checksum of the text          terms: a, a^2, b, b^2
    all P ranks have the same a   <=>   P * sum of a^2 = (sum of a)^2
    ```

    So the check takes the log P rounds of an all-reduce, and no rank reads the texts of all others.
    """
    first, second = divmod(zlib.crc32(text.encode()), 2**16)
    return first, first**2, second, second**2


def are_equal(sums: Sequence[int], count: int) -> bool:
    """Whether `count` ranks had the same text, given the sums of their terms.

    Example:
        >>> [are_equal([sum(each) for each in zip(terms("fit"), terms(other))], 2) for other in ("fit", "evaluate")]
        [True, False]
    """
    first, first_squared, second, second_squared = map(int, sums)
    return count * first_squared == first**2 and count * second_squared == second**2


class _Watchdog:
    """Logs one warning for each barrier that takes more than a minute."""

    def __init__(self, control: ControlPlane) -> None:
        self._control = control
        self.waiting: tuple[float, str] | None = None  # since when, and for which purpose
        threading.Thread(target=self._run, daemon=True, name="tfdist-watch").start()

    def _run(self) -> None:
        reported = None
        while True:
            time.sleep(_WARN_AFTER_S / 10)
            waiting = self.waiting
            if waiting is not None and waiting is not reported and time.monotonic() - waiting[0] > _WARN_AFTER_S:
                reported = waiting
                others = ", ".join(map(str, self._control.late_ranks()))
                whom = f"rank {others}" if others else "other ranks"
                _log.warning("Rank %d has waited %g s for %s, about to: %s.", self._control.rank, _WARN_AFTER_S, whom, waiting[1])
