"""One rank's messages in a plan, and their state while the plan runs on an array.

A plan describes a collective as rounds of transfers between ranks.
"""

import itertools
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from tfdist.plans.plan import Plan


class Chunk(NamedTuple):
    """One chunk that this rank sends, or receives, in a round of the plan."""

    round: int
    peer: int
    start: int
    stop: int
    add: bool


class RankSchedule(NamedTuple):
    """The messages of one rank in a plan, and their dependencies.

    Args:
        receives, sends: In the order of rounds.
        needs: For each of `receives` and then of `sends`, how many receives must be applied before
            it.
        needed_by: For each receive, the messages that depend on it.
        added: The number of received elements that are added.
    """

    receives: tuple[Chunk, ...]
    sends: tuple[Chunk, ...]
    needs: tuple[int, ...]
    needed_by: tuple[tuple[int, ...], ...]
    added: int


def schedule_for(plan: Plan, rank: int, chunk: int) -> RankSchedule:
    """Compiles a plan for one rank, into messages of at most `chunk` elements.

    A message depends on the receives of earlier rounds that overlap it. A send must wait for them
    because it carries their sum. A receive must wait for them so that the order of additions is
    fixed, which makes the result bitwise reproducible.

    Example:
        >>> from tfdist.plans.ring import ring
        >>> schedule = schedule_for(ring(2, 4), rank=0, chunk=2)
        >>> for send in schedule.sends:
        ...     print(send)
        Chunk(round=0, peer=1, start=2, stop=4, add=True)
        Chunk(round=1, peer=1, start=0, stop=2, add=False)
        >>> schedule.needs  # the last send depends on the first receive
        (0, 0, 0, 1)
    """
    receives: list[Chunk] = []
    sends: list[Chunk] = []
    for number, transfers in enumerate(plan):
        receives += _chunks(transfers[transfers["destination"] == rank], "source", number, chunk)
        sends += _chunks(transfers[transfers["source"] == rank], "destination", number, chunk)
    waiting, receive = _dependencies(receives, sends)
    needs = np.bincount(waiting, minlength=len(receives) + len(sends)).tolist()
    ends = np.cumsum(np.bincount(receive, minlength=len(receives))).tolist()
    dependents = waiting[np.lexsort((waiting, receive))].tolist()
    needed_by = [tuple(dependents[first:end]) for first, end in itertools.pairwise([0, *ends])]
    added = sum(message.stop - message.start for message in receives if message.add)
    return RankSchedule(tuple(receives), tuple(sends), tuple(needs), tuple(needed_by), added)


def _dependencies(receives: list[Chunk], sends: list[Chunk]) -> tuple[np.ndarray, np.ndarray]:
    """Returns two arrays of indices that pair each message with the receives it depends on.

    Those are the overlapping receives of earlier rounds. Messages index into `receives + sends`.
    """
    spans = [(message.round, message.start, message.stop) for message in receives + sends]
    rounds, starts, stops = np.array(spans, np.int64).reshape(-1, 3).T
    pairs = [np.empty((2, 0), np.int64)]
    for number in np.unique(rounds[: len(receives)]):
        of_round = np.flatnonzero(rounds[: len(receives)] == number)
        of_round = of_round[np.argsort(starts[of_round])]
        later = np.flatnonzero(rounds > number)
        # Sorted by start, the receives that may overlap a message are adjacent.
        first = np.searchsorted(np.maximum.accumulate(stops[of_round]), starts[later], side="right")
        counts = np.maximum(np.searchsorted(starts[of_round], stops[later]) - first, 0)
        waiting = np.repeat(later, counts)
        begins = np.repeat(first - np.cumsum(counts) + counts, counts)
        receive = of_round[begins + np.arange(len(begins))]
        pairs.append(np.stack([waiting, receive])[:, stops[receive] > starts[waiting]])
    waiting, receive = np.concatenate(pairs, axis=1)
    return waiting, receive


def _chunks(transfers: np.ndarray, other: str, number: int, chunk: int) -> Iterator[Chunk]:
    for peer, first, end, add in transfers[[other, "start", "stop", "add"]].tolist():
        for start in range(first, end, chunk):
            yield Chunk(number, peer, start, min(start + chunk, end), add)


class Flow:
    """A collective in flight on a 1-D array; chunks that are to be added arrive in `scratch`.

    Attributes:
        array: Becomes the result.
        views: The buffer of each message.
        needs: The unmet dependencies of each message; a receive also counts its own arrival.
        left: The number of incomplete messages.
    """

    def __init__(self, schedule: RankSchedule, array: np.ndarray, scratch: np.ndarray) -> None:
        self.array = array
        self.left = len(schedule.needs)
        self._schedule = schedule
        self.needs = list(schedule.needs)
        self.views: list[np.ndarray] = []
        used = 0
        for message in schedule.receives:
            self.needs[len(self.views)] += 1
            if message.add:
                length = message.stop - message.start
                self.views.append(scratch[used : used + length])
                used += length
            else:
                self.views.append(array[message.start : message.stop])
        self.views += [array[message.start : message.stop] for message in schedule.sends]

    def complete(self, index: int) -> None:
        """Records a completed message; a received chunk is applied once its dependencies are."""
        if index >= len(self._schedule.receives):
            self.left -= 1
            return
        self.needs[index] -= 1
        if self.needs[index]:
            return
        self.left -= 1
        message = self._schedule.receives[index]
        if message.add:
            view = self.array[message.start : message.stop]
            np.add(view, self.views[index], out=view)
        for waiting in self._schedule.needed_by[index]:
            if waiting < len(self._schedule.receives):
                self.complete(waiting)
            else:
                self.needs[waiting] -= 1
