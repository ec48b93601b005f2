"""Binary blocks all-reduce: halving and doubling for any rank count, sending no byte twice."""

import itertools

import numpy as np

from tfdist.plans.halving_doubling import halving, shard_of
from tfdist.plans.plan import (
    in_each,
    Plan,
    shard_bounds,
    side_by_side,
    there_and_back,
    TRANSFER,
    transfers,
)


def binary_blocks(size: int, length: int) -> Plan:
    """Plans an all-reduce of `length` elements over p = `size` ranks, in blocks of powers of two.

    ```
    p = 6 = 4 + 2, shards A B C D; the large block is ranks 0 to 3, the small one 4 and 5
    add        halving in each block
               0 -CD> 1   0 <AB- 1   2 -CD> 3   2 <AB- 3   4 -CD> 5   4 <AB- 5
               0 -B>  2   0 <A-  2   1 -D>  3   1 <C-  3
               4 -A>  0   4 -B>  2   5 -C>  1   5 -D>  3   small block's sums to the large one
    replace    0 -A>  4   2 -B>  4   1 -C>  5   3 -D>  5   the same way back
               doubling in each block
               0 -A>  2   0 <B-  2   1 -C>  3   1 <D-  3
               0 -AB> 1   0 <CD- 1   2 -AB> 3   2 <CD- 3   4 -AB> 5   4 <CD- 5

    p = 4: one block, which is `halving_doubling`
    ```

    `0 -CD> 1` means that rank 0 sends shards C and D to rank 1. A block sends to the next larger
    block once it has the sums of all smaller blocks, so the larger block never waits.

    Cost, with q the size of the largest block: `2 log2 q` rounds, and 2 more if there are several
    blocks. All ranks together send `2(p - 1) * length` elements, as in a ring. By comparison,
    `halving_doubling` handles such a p by merging pairs of ranks: a rank then sends up to `length`
    more elements, but in a single extra message.

    Example:
        >>> blocks(600)
        [512, 64, 16, 8]

    Reference:
        Rabenseifner and Träff 2004, "More efficient reduction algorithms for non-power-of-two
        number of processors in message-passing parallel systems"; Goyal et al. 2017, arXiv
        1706.02677, section 4, which uses it between servers.
    """
    ends = [0, *itertools.accumulate(blocks(size))]
    ranks = [range(first, end) for first, end in itertools.pairwise(ends)]
    up = [_between(small, large, size, length) for large, small in itertools.pairwise(ranks)]
    return there_and_back(side_by_side(in_each(halving, ranks, length), *up))


def blocks(size: int) -> list[int]:
    """Returns the powers of two that add up to a size, the largest first."""
    return [1 << bit for bit in reversed(range(size.bit_length())) if size >> bit & 1]


def _between(small: range, large: range, size: int, length: int) -> Plan:
    """Sends a small block's shards to their owners in the next larger block, after its halving."""
    pieces = shard_of(np.arange(len(large)), len(large))
    owner_by_shard = np.argsort(shard_of(np.arange(len(small)), len(small)))
    owners = owner_by_shard[pieces * len(small) // len(large)]
    bounds = shard_bounds(length, len(large))
    pieces_sent = transfers(
        small.start + owners, np.array(large), bounds[pieces], bounds[pieces + 1], add=True
    )
    halvings = len(large).bit_length() - 1
    return Plan(size, length, lambda: iter([*[np.empty(0, TRANSFER)] * halvings, pieces_sent]))
