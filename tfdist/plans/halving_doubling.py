"""Recursive halving and doubling: fewest bytes in few rounds, best for a power of two of ranks."""

from collections.abc import Iterator

import numpy as np

from tfdist.plans.plan import in_turn, Plan, shard_bounds, there_and_back, transfers


def halving_doubling(size: int, length: int) -> Plan:
    """Plans an all-reduce of `length` elements over p = `size` ranks.

    Ranks exchange halves with ever farther partners, and then retrace their steps.

    ```
    p = 4, shards A B C D; after adding, ranks own 0 A, 1 C, 2 B, 3 D (the rank's bits reversed)
    add        0 -CD> 1   0 <AB- 1   2 -CD> 3   2 <AB- 3    half of the array, to the neighbour
               0 -B>  2   0 <A-  2   1 -D>  3   1 <C-  3    a quarter, to the rank at distance 2
    replace    0 -A>  2   0 <B-  2   1 -C>  3   1 <D-  3
               0 -AB> 1   0 <CD- 1   2 -AB> 3   2 <CD- 3

    p = 6 = 4 + 2: two pairs become one rank each, before and after
    fold       0 -ABCD> 1        2 -ABCD> 3                      add
               ranks 1, 3, 4, 5 as above
    unfold     1 -ABCD> 0        3 -ABCD> 2                      replace
    ```

    `0 -CD> 1` means that rank 0 sends shards C and D to rank 1.

    Cost, with q the largest power of two up to p: `2 log2 q` rounds, and 2 more if `p > q`. All
    ranks together send `2(q - 1) * length + 2(p - q) * length` elements. If p is a power of two,
    each rank sends `2(p - 1) / p * length`.

    Example:
        >>> [r.tolist() for r in halving_doubling(2, 3)]
        [[(0, 1, 1, 3, True), (1, 0, 0, 1, True)], [(0, 1, 0, 1, False), (1, 0, 1, 3, False)]]

    Reference:
        Thakur, Rabenseifner and Gropp 2005, section 4 (Rabenseifner's algorithm). There the first
        exchange is with the farthest partner, and here it is with the nearest. The ranks of a host
        are neighbours, so the largest messages stay inside the host. With 2^k ranks per host, no
        more bytes cross the network than with a hierarchical plan.
    """
    folded = 1 << (size.bit_length() - 1)
    extra = size - folded
    senders = 2 * np.arange(extra)
    inner = halving(folded, length).placed(
        [*(senders + 1), *range(2 * extra, size)], 0, size, length
    )
    fold = Plan(size, length, lambda: iter([transfers(senders, senders + 1, 0, length, add=True)]))
    return there_and_back(in_turn(fold, inner) if extra else inner)


def halving(size: int, length: int) -> Plan:
    """Plans a reduce-scatter over 2^k ranks, which leaves shard `shard_of(i, size)` on rank i."""

    def rounds() -> Iterator[np.ndarray]:
        ranks = np.arange(size)
        bounds = shard_bounds(length, size)
        for bit in range(size.bit_length() - 1):
            partners = ranks ^ (1 << bit)
            run = size >> (bit + 1)
            # Each rank keeps `run` consecutive shards, and sends its partner those that the partner
            # keeps.
            first = shard_of(partners, size) // run * run
            yield transfers(ranks, partners, bounds[first], bounds[first + run], add=True)

    return Plan(size, length, rounds)


def shard_of(ranks: np.ndarray, size: int) -> np.ndarray:
    """Returns the shard that each rank owns after `halving`: its bits reversed.

    Example:
        >>> shard_of(np.arange(8), 8).tolist()
        [0, 4, 2, 6, 1, 5, 3, 7]
    """
    bits = size.bit_length() - 1
    shards = np.zeros_like(ranks)
    for bit in range(bits):
        shards += ((ranks >> bit) & 1) << (bits - 1 - bit)
    return shards
