"""One rank's part of a plan, and an array on which it is under way."""

import itertools
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from tfdist.plans.plan import Plan


class Piece(NamedTuple):
    """One chunk that this rank sends, or receives, in a round of the plan."""

    round: int
    peer: int
    start: int
    stop: int
    add: bool


class Part(NamedTuple):
    """What one rank does of a plan.

    Args:
        receives: In the order of rounds.
        sends: The same.
        needs: How many receives must be in the array before each of these messages: first those of `receives`, then of `sends`.
        needed_by: For each receive, the messages that wait for it.
        added: How many elements arrive that are added.
    """

    receives: tuple[Piece, ...]
    sends: tuple[Piece, ...]
    needs: tuple[int, ...]
    needed_by: tuple[tuple[int, ...], ...]
    added: int


def part_of(plan: Plan, rank: int, chunk: int) -> Part:
    """The part of one rank, in messages of at most `chunk` elements.

    A message waits for what earlier rounds bring to the same elements: what is sent, since it carries the sum; what is added, so
    that the order of additions is always the same, and with it the last bit of the sum.

    Example:
        >>> from tfdist.plans.ring import ring
        >>> part = part_of(ring(2, 4), rank=0, chunk=2)
        >>> part.sends
        (Piece(round=0, peer=1, start=2, stop=4, add=True), Piece(round=1, peer=1, start=0, stop=2, add=False))
        >>> part.needs  # what it sends last is the sum of what it has and what it received first
        (0, 0, 0, 1)
    """
    receives: list[Piece] = []
    sends: list[Piece] = []
    for number, transfers in enumerate(plan):
        receives += _pieces(transfers[transfers["destination"] == rank], "source", number, chunk)
        sends += _pieces(transfers[transfers["source"] == rank], "destination", number, chunk)
    waiting, receive = _waits(receives, sends)
    needs = np.bincount(waiting, minlength=len(receives) + len(sends)).tolist()
    ends = np.cumsum(np.bincount(receive, minlength=len(receives))).tolist()
    in_turn = waiting[np.lexsort((waiting, receive))].tolist()
    needed_by = [tuple(in_turn[first:end]) for first, end in itertools.pairwise([0, *ends])]
    added = sum(each.stop - each.start for each in receives if each.add)
    return Part(tuple(receives), tuple(sends), tuple(needs), tuple(needed_by), added)


def _waits(receives: list[Piece], sends: list[Piece]) -> tuple[np.ndarray, np.ndarray]:
    """The places of messages, each with that of a receive of an earlier round that brings some of its elements."""
    every = [(each.round, each.start, each.stop) for each in receives + sends]
    rounds, starts, stops = np.array(every, np.int64).reshape(-1, 3).T
    pairs = [np.empty((2, 0), np.int64)]
    for number in np.unique(rounds[: len(receives)]):
        of_round = np.flatnonzero(rounds[: len(receives)] == number)
        of_round = of_round[np.argsort(starts[of_round])]
        later = np.flatnonzero(rounds > number)
        # Those that may have some of its elements stand side by side.
        first = np.searchsorted(np.maximum.accumulate(stops[of_round]), starts[later], side="right")
        counts = np.maximum(np.searchsorted(starts[of_round], stops[later]) - first, 0)
        waiting, begins = np.repeat(later, counts), np.repeat(first - np.cumsum(counts) + counts, counts)
        receive = of_round[begins + np.arange(len(begins))]
        pairs.append(np.stack([waiting, receive])[:, stops[receive] > starts[waiting]])
    waiting, receive = np.concatenate(pairs, axis=1)
    return waiting, receive


def _pieces(transfers: np.ndarray, other: str, number: int, chunk: int) -> Iterator[Piece]:
    for peer, first, end, add in transfers[[other, "start", "stop", "add"]].tolist():
        for start in range(first, end, chunk):
            yield Piece(number, peer, start, min(start + chunk, end), add)


class Flow:
    """An array of one dimension on which a rank's part of a plan is under way; what is to be added arrives in `scratch`.

    Attributes:
        array: It becomes the sum.
        views: What each message carries, or where it arrives.
        needs: For how many others each message still has to wait, or, before it arrives, for itself.
        left: How many messages are not through.
    """

    def __init__(self, part: Part, array: np.ndarray, scratch: np.ndarray) -> None:
        self.array, self.left = array, len(part.needs)
        self._part, self.needs = part, list(part.needs)
        self.views: list[np.ndarray] = []
        used = 0
        for piece in part.receives:
            self.needs[len(self.views)] += 1
            length = piece.stop - piece.start
            self.views.append(scratch[used : used + length] if piece.add else array[piece.start : piece.stop])
            used += length * piece.add
        self.views += [array[piece.start : piece.stop] for piece in part.sends]

    def pass_through(self, place: int) -> None:
        """Notes that a message is through; one that has arrived is added, when what comes before it has been."""
        if place >= len(self._part.receives):
            self.left -= 1
            return
        self.needs[place] -= 1
        if self.needs[place]:
            return
        self.left -= 1
        piece = self._part.receives[place]
        if piece.add:
            view = self.array[piece.start : piece.stop]
            np.add(view, self.views[place], out=view)
        for waiting in self._part.needed_by[place]:
            if waiting < len(self._part.receives):
                self.pass_through(waiting)
            else:
                self.needs[waiting] -= 1
