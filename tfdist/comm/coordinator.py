"""Before ranks communicate, they agree on what they are about to do."""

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
from typing import Any, NamedTuple

import numpy as np

from tfdist.cluster.settings import differences
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.errors import RankMismatchError

_log = logging.getLogger(__name__)

_WARN_AFTER_S = 60.0
_LEAVE_AFTER_ERROR_S = 10.0
_LET_OTHERS_SPEAK_S = 1.0
_PAUSE_S = 0.2
_MANY = 2**32  # more than there are ranks
_NOTHING = (0, 0, 0, 0)  # what a rank adds that says nothing


class DataReport(NamedTuple):
    """What is known of the data that ranks read."""

    facts: Callable[[], str]  # what this rank knows
    explain: Callable[[Sequence[int], Sequence[str]], str]  # says, by the marks and the facts of all ranks, why they differ


class Coordinator:
    """Lets ranks meet, and ends all of them with the same error if they do not want the same thing.

    Collective operations that do not match hang, or mix up data. So every step, and every other use of the network, begins with a
    meeting: a sum of 96 bytes, by which all know whether they are about to do the same. If not, they tell each other what. A rank
    whose script ends, or fails, also comes to a meeting, and says why.

    ```
    rank 0   meet("fit: train_step")            meet("fit: train_step")     both raise:
    rank 1   meet("fit: train_step")  on        leave("ValueError: ...")    rank 1 left (ValueError: ...) when rank 0 ...
    ```

    Args:
        control: Reaches the other ranks.
        is_elastic: Whether they go on when one of them has failed. Defaults to `False`.

    Attributes:
        has_join_request: Whether somebody has asked this rank to be let in.
        has_join_requests: Whether somebody has asked any rank, as all of them know since their last meeting.
        data: What is asked where ranks have read different data.
    """

    def __init__(self, control: ControlPlane, *, is_elastic: bool = False) -> None:
        self._control, self.is_elastic = control, is_elastic
        self._over = control.size == 1 and not is_elastic
        self._failure = ""
        self._is_left = self.has_join_requests = False
        self.has_join_request: Callable[[], bool] = lambda: False
        self.data = DataReport(str, lambda marks, facts: f"All ranks must read the same data. Received: marks {marks}.")
        if not self._over:
            self._watch = _Watch(control)
            self._watch_exit()

    def barrier(self, purpose: str, value: int = 0, read: int = 0) -> int:
        """Waits for all ranks, and returns the sum of one number of each; ends all with an error if a rank has left.

        Args:
            purpose: What this rank is about to do; must be the same on all ranks.
            value: The number.
            read: A mark of the data that was read for it; must be the same on all ranks that have read something. 0 for nothing.
        """
        if self._control.size == 1:
            self.has_join_requests = self.has_join_request()
            return value
        return self._exchange(purpose, value, read)

    def gather(self, purpose: str, value: int) -> list[int]:
        """The same, for the numbers of all ranks, by rank."""
        self.barrier(purpose)
        return self._gather(np.array([value], np.int64), purpose).tolist()

    def compare(self, purpose: str, settings: dict[str, Any]) -> None:
        """Refuses settings, which are nested dictionaries and lists of plain values, that are not equal on all ranks."""
        text = json.dumps(settings, sort_keys=True, default=str)
        if len(set(self.gather(f"compare settings: {purpose}", zlib.crc32(text.encode())))) == 1:
            return
        lines = differences([json.loads(text) for text in self._gather_texts(text)])
        self._over = True
        raise RankMismatchError(
            f"All ranks must run {purpose} with the same settings, or they train different models. Received: {'; '.join(lines)}. "
            "Check that every host has the same script, data and packages."
        )

    def leave(self, reason: str = "its script ended") -> None:
        """Tells the other ranks that this one will take part in nothing more."""
        if self._over or self.is_elastic:  # then the others go on, if there is anything left to do
            return
        self._over = True
        try:
            self._exchange(reason, leaves=True)
        except RankMismatchError as error:
            if not self._failure:  # else the reason was said
                _log.error("%s", error)

    def reconfigure(self) -> None:
        """Goes on with the ranks that are left."""
        self._over = self.has_join_requests = False

    def _exchange(self, text: str, value: int = 0, read: int = 0, *, leaves: bool = False) -> int:
        self._watch.start(text)
        said = terms(f"{leaves} {text}")
        seen = (1, *terms(str(read))) if read else (0, *_NOTHING)
        mine = np.array([value, 1 + leaves * _MANY, not leaves and self.has_join_request(), *said, *seen], np.int64)
        total, came, guests, *sums = self._reach(self._control.all_reduce_array, mine, text).tolist()
        leaving, count = divmod(came, _MANY)  # a rank may have been lost since
        self.has_join_requests = guests > 0
        self._watch.stop()
        if not are_equal(sums[:4], count) and leaving < count:
            self._tell_purposes(text, leaves)
        if not are_equal(sums[5:], sums[4]):
            self._tell_data(read)
        return int(total)

    def _tell_purposes(self, text: str, leaves: bool) -> None:
        texts, left = self._gather_texts(text), self._gather(np.array([leaves]), text)
        self._over, self._is_left = True, bool(left.any())
        raise RankMismatchError(_describe(texts, left))

    def _tell_data(self, read: int) -> None:
        facts = self._gather_texts(self.data.facts())
        marks = self._gather(np.array([read], np.int64), "compare data")
        self._over = True
        raise RankMismatchError(self.data.explain(marks.tolist(), facts))

    def _gather(self, array: np.ndarray, purpose: str) -> np.ndarray:
        return self._reach(self._control.all_gather_array, array, purpose)

    def _reach(self, exchange: Callable[[np.ndarray], np.ndarray], array: np.ndarray, purpose: str) -> np.ndarray:
        try:
            return exchange(array)
        except Exception as error:
            self._over = True
            raise RankMismatchError(
                f"Rank {self._control.rank} lost the connection to another rank before: {purpose}. That rank died; its own output "
                f"says why. ({type(error).__name__}: {error})"
            ) from error

    def _gather_texts(self, text: str) -> list[str]:
        # JSON has a line for each: lengths need not be told before.
        line = np.frombuffer(f"{json.dumps(text)}\n".encode(), np.uint8)
        return [json.loads(line) for line in self._gather(line, text).tobytes().splitlines()]

    @property
    def has_failed(self) -> bool:
        """Whether an error ends this process."""
        return bool(self._failure)

    def _watch_exit(self) -> None:
        previous = sys.excepthook

        def note_failure(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
            self._failure = f"{kind.__name__}: {error}".splitlines()[0][:400]
            previous(kind, error, trace)

        sys.excepthook = note_failure
        atexit.register(self._leave_at_exit)
        owner = threading.current_thread()
        if owner is not threading.main_thread():
            threading.Thread(target=self._leave_after, args=(owner,), daemon=True, name="tfdist-leave").start()

    def _leave_after(self, owner: threading.Thread) -> None:
        """For whoever trains in a thread of a process that lives on, as Ray Train does."""
        while owner.is_alive():  # threads that Python has not started cannot be joined
            time.sleep(_PAUSE_S)
        time.sleep(_LEAVE_AFTER_ERROR_S)  # if it failed, its launcher ends all before, and says why
        self.leave("its training function ended")

    def _leave_at_exit(self) -> None:
        if self._is_left:
            # A launcher ends all when the first process fails: that should be the one with the reason.
            time.sleep(_LET_OTHERS_SPEAK_S)
        if not self._failure:
            self.leave()
            return
        # After an error the others may be in the middle of a step that this rank will never finish: then they cannot come.
        thread = threading.Thread(target=self.leave, args=(self._failure,), daemon=True)
        thread.start()
        thread.join(_LEAVE_AFTER_ERROR_S)
        if thread.is_alive():
            _log.error(
                "Rank %d fails (%s) while the others wait for it in a step; all are ended.", self._control.rank, self._failure
            )
            self._control.abort()


def _describe(texts: Sequence[str], left: np.ndarray) -> str:
    gone = [f"rank {rank} left ({text})" for rank, text in enumerate(texts) if left[rank]]
    present = [f"rank {rank} was about to: {text}" for rank, text in enumerate(texts) if not left[rank]]
    if any(left[rank] and not text.endswith("ended") for rank, text in enumerate(texts)):
        return f"A rank has failed, and the others cannot go on without it. Received: {'; '.join(gone + present)}."
    return (
        "Every rank must run the same steps: call fit, evaluate and predict on all ranks, with the same data and epochs, and give "
        f"callbacks that stop training, such as EarlyStopping, to all ranks. Received: {'; '.join(gone + present)}."
    )


@functools.lru_cache(maxsize=64)
def terms(words: str) -> tuple[int, int, int, int]:
    """What a rank adds to four sums, by which all can tell whether they have the same words.

    ```
    a, b = the two halves of a checksum of the words          terms: a, a^2, b, b^2
    all P ranks have the same a   <=>   P * sum of a^2 = (sum of a)^2
    ```

    So P ranks need as many rounds as a sum takes, log P, and no rank reads what each of the others has said.
    """
    first, second = divmod(zlib.crc32(words.encode()), 2**16)
    return first, first**2, second, second**2


def are_equal(sums: Sequence[int], count: int) -> bool:
    """Whether `count` ranks had the same words, given the sums of their terms.

    Example:
        >>> [are_equal([sum(each) for each in zip(terms("fit"), terms(other))], 2) for other in ("fit", "evaluate")]
        [True, False]
    """
    first, first_squared, second, second_squared = map(int, sums)
    return count * first_squared == first**2 and count * second_squared == second**2


class _Watch:
    """Says, once for each wait, that the other ranks have not come for a minute."""

    def __init__(self, control: ControlPlane) -> None:
        self._control = control
        self._waiting: tuple[float, str] | None = None
        threading.Thread(target=self._look, daemon=True, name="tfdist-watch").start()

    def start(self, purpose: str) -> None:
        self._waiting = (time.monotonic(), purpose)

    def stop(self) -> None:
        self._waiting = None

    def _look(self) -> None:
        told = None
        while True:
            time.sleep(_WARN_AFTER_S / 10)
            waiting = self._waiting
            if waiting is not None and waiting is not told and time.monotonic() - waiting[0] > _WARN_AFTER_S:
                told = waiting
                others = ", ".join(map(str, self._control.late_ranks()))
                whom = f"rank {others}" if others else "other ranks"
                _log.warning("Rank %d has waited %g s for %s, about to: %s.", self._control.rank, _WARN_AFTER_S, whom, waiting[1])
