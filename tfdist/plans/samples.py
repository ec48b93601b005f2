"""Plans which rank reads which samples, and which samples ranks send each other."""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

_MAX_IMBALANCE = 1.25


class Transfer(NamedTuple):
    """Samples that one rank sends to another."""

    source: int
    destination: int
    num_samples: int


def own_indices(length: int, runs: Sequence[int], rank: int, *, shuffles: bool) -> np.ndarray:
    """Returns a rank's indices, if ranks take turns and each takes `runs[rank]` elements.

    With `shuffles`, it gets as many, but spread at random: data may be sorted by class.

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


def count_file_groups(num_files: int, num_ranks: int) -> int:
    """Returns into how many groups files are split; the ranks of a group split its records.

    It is the largest divisor of the number of ranks that gives each group about as many files.

    Example:
        >>> [count_file_groups(num_files, 4) for num_files in (1, 2, 5, 15)]
        [1, 2, 2, 4]
    """
    for groups in range(num_ranks, 1, -1):
        is_balanced = math.ceil(num_files / groups) * groups <= _MAX_IMBALANCE * num_files
        if num_ranks % groups == 0 and groups <= num_files and is_balanced:
            return groups
    return 1


def plan_transfers(available: Sequence[int], wanted: Sequence[int]) -> list[Transfer]:
    """Gives each rank the samples that it lacks, from those that others can spare.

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
