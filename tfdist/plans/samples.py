"""Plans which rank reads which samples, and which samples ranks send each other."""

import bisect
import itertools
import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

_MAX_IMBALANCE = 1.25
_MASK_LENGTH = 2**14


class Transfer(NamedTuple):
    """Samples that one rank sends to another."""

    source: int
    destination: int
    num_samples: int


def own_indices(length: int, runs: Sequence[int], rank: int, *, shuffles: bool) -> np.ndarray:
    """Returns a rank's indices, if ranks take turns and each takes `runs[rank]` elements.

    With `shuffles`, the rank gets the same number of indices, but spread at random, because the
    data may be sorted by class.

    Example:
        >>> own_indices(8, [2, 1], 0, shuffles=False).tolist()
        [0, 1, 3, 4, 6, 7]
    """
    start = sum(runs[:rank])
    offsets = np.arange(length) % sum(runs)
    is_own = (start <= offsets) & (offsets < start + runs[rank])
    if shuffles:
        np.random.RandomState(0).shuffle(is_own)  # its numbers are equal in all versions of NumPy
    return np.flatnonzero(is_own)


def own_mask(runs: Sequence[int], rank: int, *, shuffles: bool) -> np.ndarray:
    """Returns a mask of the elements that a rank takes; repeat it to cover a longer sequence.

    Ranks take turns, and each takes `runs[rank]` elements. With `shuffles`, the order is permuted
    anew in each round of turns. Each rank's share stays the same, but periodic data, such as
    alternating classes, cannot give a rank only one kind of element.

    Example:
        >>> own_mask([2, 1], 0, shuffles=False).tolist()
        [True, True, False]
    """
    if not shuffles:
        return np.repeat(np.arange(len(runs)), runs) == rank
    owners = np.repeat(np.arange(len(runs)), np.array(runs) // math.gcd(*runs))
    draws = np.random.RandomState(0).rand(math.ceil(_MASK_LENGTH / len(owners)), len(owners))
    return owners[draws.argsort(1)].ravel() == rank


def file_groups(num_files: int | None, num_ranks: int) -> list[int]:
    """Returns the possible numbers of groups, above 1, into which to split files; largest first.

    Each group of files is read by some ranks, which split its records among them. So the number of
    groups must divide `num_ranks`. If `num_files` is known, all groups must also get about the same
    number of files.

    Example:
        >>> [file_groups(num_files, 4) for num_files in (1, 2, 5, 15)]
        [[], [2], [2], [4, 2]]
    """
    divisors = [groups for groups in range(num_ranks, 1, -1) if num_ranks % groups == 0]
    if num_files is None:
        return divisors
    return [
        groups
        for groups in divisors
        if groups <= num_files
        and math.ceil(num_files / groups) * groups <= _MAX_IMBALANCE * num_files
    ]


class Skip(NamedTuple):
    """The position of the ranks in their data after `steps` steps.

    Attributes:
        num_passes: The number of completed passes over the data.
        taken: For each rank, how many of its samples it has taken in the current pass.
    """

    steps: int
    num_passes: int
    taken: list[int]


def plan_skip(
    counts: Sequence[int],
    sizes_of: Callable[[int], Sequence[int]],
    size: int,
    steps: int,
    *,
    num_passes: int = 1,
    joins_passes: bool = False,
    drops_remainder: bool = False,
) -> Skip:
    """Finds how many of `steps` steps the ranks can skip, and their position afterwards.

    That is the latest step after which every rank still has samples left in the current pass over
    the data. If there is no such step, the result has `steps=0`.

    Args:
        counts: The number of samples that each rank has in one pass.
        sizes_of: Returns each rank's part of a batch of some size.
        size: The global batch size.
        steps: The number of steps to skip.
        num_passes: The number of passes over the data; negative if the data repeats forever.
        joins_passes: Whether the samples left over from a pass join the first batch of the next.
        drops_remainder: Whether left-over samples are dropped, if passes are not joined.

    Example:
        >>> plan_skip([7, 5], lambda total: [total - total // 2, total // 2], 4, 3)
        Skip(steps=2, num_passes=0, taken=[4, 4])
    """
    total = sum(counts)
    sizes = sizes_of(size)
    steps_per_pass = total // size if drops_remainder else -(-total // size)
    can_skip = min(counts) > 0 and (joins_passes or steps_per_pass > 0)
    for step in range(steps if can_skip else 0, 0, -1):
        if joins_passes:
            passes = step * size // total
            first_step, num_joined = divmod(passes * total, size)
        else:
            passes = step // steps_per_pass
            first_step, num_joined = passes * steps_per_pass, 0
        joined = sizes_of(num_joined)
        taken = [(step - first_step) * own - rest for own, rest in zip(sizes, joined, strict=True)]
        has_pass = num_passes < 0 or passes < num_passes
        if has_pass and all(own < count for own, count in zip(taken, counts, strict=True)):
            return Skip(step, passes, taken)
    return Skip(0, 0, [0] * len(counts))


def plan_ordered_transfers(available: Sequence[int], wanted: Sequence[int]) -> list[Transfer]:
    """Plans transfers that give each rank `wanted[rank]` samples and keep the samples in order.

    The samples of all ranks are taken as one sequence, which is cut at new positions. Samples that
    stay on a rank appear as a transfer from that rank to itself.

    Example:
        >>> [tuple(transfer) for transfer in plan_ordered_transfers([4, 2, 0], [2, 2, 2])]
        [(0, 0, 2), (0, 1, 2), (1, 2, 2)]
    """
    old_ends = list(itertools.accumulate(available))
    new_ends = list(itertools.accumulate(wanted))
    return [
        Transfer(bisect.bisect(old_ends, start), bisect.bisect(new_ends, start), stop - start)
        for start, stop in itertools.pairwise(sorted({0, *old_ends, *new_ends}))
    ]


def plan_transfers(available: Sequence[int], wanted: Sequence[int]) -> list[Transfer]:
    """Plans transfers from ranks with more samples than they want to ranks with too few.

    Example:
        >>> [tuple(transfer) for transfer in plan_transfers([3, 0, 4], [2, 2, 2])]
        [(0, 1, 1), (2, 1, 1)]
    """
    spare = [have - want for have, want in zip(available, wanted, strict=True)]
    transfers = []
    source = 0
    for destination in range(len(spare)):
        while spare[destination] < 0:
            while spare[source] <= 0:
                source += 1
            count = min(spare[source], -spare[destination])
            transfers.append(Transfer(source, destination, count))
            spare[source] -= count
            spare[destination] += count
    return transfers
