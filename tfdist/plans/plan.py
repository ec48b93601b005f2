"""A collective schedule as data: which rank sends which slice to whom, and when."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable, Iterator, Sequence

import numpy as np
from numpy.typing import ArrayLike

from tfdist.errors import InvalidArgumentError

TRANSFER = np.dtype(
    [
        ("source", np.int32),
        ("destination", np.int32),
        ("start", np.int64),
        ("stop", np.int64),
        ("add", np.bool_),
    ]
)
_RAW_TRANSFER = np.dtype((np.void, TRANSFER.itemsize))


@dataclasses.dataclass(frozen=True, eq=False)
class Plan:
    """An all-reduce, or a part of one, as data: rounds of transfers between ranks.

    ```
    each rank holds an array of `length` elements;
    in each round, at once for all transfers (s, d, [a, b), add):
        add:      array of d [a, b)  +=  array of s [a, b) as it was when the round started
        replace:  array of d [a, b)   =  array of s [a, b) as it was when the round started
    ```

    s is the source rank, d is the destination rank, and [a, b) is a slice of the array. A rank
    never sends a slice in the round in which it receives that slice. Empty transfers are left out,
    but empty rounds are kept, so the number of rounds does not depend on the length. Rounds are
    generated lazily: a ring of 4,096 ranks has 33 million transfers.

    Example:
        >>> Plan(2, 3, lambda: iter([transfers([0], [1], [0], [3], add=True)])).rounds()[0].tolist()
        [(0, 1, 0, 3, True)]
    """

    size: int
    length: int
    make_rounds: Callable[[], Iterator[np.ndarray]]  # each round is an array of dtype `TRANSFER`

    def __post_init__(self) -> None:
        if self.size < 1 or self.length < 0:
            raise InvalidArgumentError(
                "A plan needs `size` >= 1 and `length` >= 0.", size=self.size, length=self.length
            )

    def __iter__(self) -> Iterator[np.ndarray]:
        return self.make_rounds()

    def rounds(self) -> list[np.ndarray]:
        """Returns all rounds at once."""
        return list(self.make_rounds())

    def placed(self, ranks: Sequence[int], start: int, size: int, length: int) -> Plan:
        """Embeds the plan in a job of `size` ranks and an array of `length` elements.

        Rank i becomes `ranks[i]`, and all slices are shifted by `start`.
        """
        names = np.asarray(ranks, np.int32)

        def rounds() -> Iterator[np.ndarray]:
            for before in self:
                after = before.copy()
                after["source"] = names[before["source"]]
                after["destination"] = names[before["destination"]]
                after["start"] += start
                after["stop"] += start
                yield after

        return Plan(size, length, rounds)


def transfers(
    source: ArrayLike, destination: ArrayLike, start: ArrayLike, stop: ArrayLike, add: bool
) -> np.ndarray:
    """Creates a round without empty transfers.

    The arguments are arrays of equal length, or scalars.
    """
    result = np.empty(np.broadcast(source, destination, start, stop).shape, TRANSFER)
    result["source"] = source
    result["destination"] = destination
    result["start"] = start
    result["stop"] = stop
    result["add"] = add
    return result[result["start"] < result["stop"]]


def there_and_back(plan: Plan) -> Plan:
    """Extends a reduction to an all-reduce by appending its rounds in reverse order and direction.

    In the appended rounds, the received values replace the old ones.
    """

    def rounds() -> Iterator[np.ndarray]:
        there = plan.rounds()
        yield from there
        for sent in reversed(there):
            back = transfers(
                sent["destination"], sent["source"], sent["start"], sent["stop"], add=False
            )
            yield back[np.argsort(back["source"], kind="stable")]

    return Plan(plan.size, plan.length, rounds)


def in_turn(*plans: Plan) -> Plan:
    """Runs plans one after the other, on the same ranks and array."""
    return Plan(plans[0].size, plans[0].length, lambda: itertools.chain.from_iterable(plans))


def side_by_side(*plans: Plan) -> Plan:
    """Runs plans concurrently, round by round; they must not touch the same slice of a rank."""

    def rounds() -> Iterator[np.ndarray]:
        for parts in itertools.zip_longest(*plans, fillvalue=np.empty(0, TRANSFER)):
            # Concatenating field by field would take longer than all the rest of a plan.
            yield np.concatenate([part.view(_RAW_TRANSFER) for part in parts]).view(TRANSFER)

    return Plan(plans[0].size, plans[0].length, rounds)


def in_each(
    group_plan: Callable[[int, int], Plan], groups: Sequence[Sequence[int]], length: int
) -> Plan:
    """Runs a plan concurrently in each subgroup of a partition of all ranks."""
    size = sum(map(len, groups))
    return side_by_side(
        *(group_plan(len(ranks), length).placed(ranks, 0, size, length) for ranks in groups)
    )


def on_all(
    flat_plan: Callable[[int, int], Plan], hosts: Sequence[Sequence[int]], length: int
) -> Plan:
    """Runs a single-level plan, such as a ring, on all ranks, ordered host by host."""
    ranks = [rank for host in hosts for rank in host]
    return flat_plan(len(ranks), length).placed(ranks, 0, len(ranks), length)


def shard_bounds(length: int, shards: int) -> np.ndarray:
    """Returns the `shards + 1` boundaries of shards of nearly equal size."""
    return np.arange(shards + 1, dtype=np.int64) * length // shards
