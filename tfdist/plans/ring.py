"""Ring all-reduce: the fewest bytes for any number of ranks, and the most rounds."""

from collections.abc import Iterator

import numpy as np

from tfdist.plans.plan import in_turn, Plan, shard_bounds, transfers


def ring(size: int, length: int) -> Plan:
    """Plans a ring reduce-scatter and all-gather of `length` elements over p = `size` ranks.

    ```
    p = 4, shards A B C D; each rank sends one shard to the next rank in each round
                rank 0   rank 1   rank 2   rank 3
    add         D>1      A>2      B>3      C>0      round r: rank i sends shard i - r - 1 ...
                C>1      D>2      A>3      B>0
                B>1      C>2      D>3      A>0      ... until rank i has the sum of shard i
    replace     A>1      B>2      C>3      D>0      round r: rank i sends shard i - r
                D>1      A>2      B>3      C>0
                C>1      D>2      A>3      B>0

    p = 6, shards A to F: 5 + 5 rounds
    add         F>1  A>2  B>3  C>4  D>5  E>0   ...   replace   A>1  B>2  C>3  D>4  E>5  F>0   ...
    ```

    `D>1` means that the rank sends shard D to rank 1.

    Cost: `2(p - 1)` rounds. Each rank sends `2(p - 1) / p * length` elements, and all ranks
    together send `2(p - 1) * length`.

    Example:
        >>> [r.tolist() for r in ring(2, 3)]
        [[(0, 1, 1, 3, True), (1, 0, 0, 1, True)], [(0, 1, 0, 1, False), (1, 0, 1, 3, False)]]

    Reference:
        Thakur, Rabenseifner and Gropp 2005, "Optimization of collective communication operations in
        MPICH", section 4.
    """
    return in_turn(ring_reduce_scatter(size, length), ring_all_gather(size, length))


def ring_reduce_scatter(size: int, length: int) -> Plan:
    """Plans the first half of `ring`: rank i ends with the sum of shard i of `shard_bounds`."""
    return Plan(size, length, lambda: _rounds(size, length, first=1, add=True))


def ring_all_gather(size: int, length: int) -> Plan:
    """Plans the second half of `ring`: rank i begins with shard i, and ends with all shards."""
    return Plan(size, length, lambda: _rounds(size, length, first=0, add=False))


def _rounds(size: int, length: int, first: int, add: bool) -> Iterator[np.ndarray]:
    ranks = np.arange(size)
    bounds = shard_bounds(length, size)
    for number in range(first, first + size - 1):
        shards = (ranks - number) % size
        yield transfers(ranks, (ranks + 1) % size, bounds[shards], bounds[shards + 1], add)
