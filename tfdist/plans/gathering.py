"""A gather to rank 0 up a binomial tree, in which no rank has more than log2(size) partners."""

from typing import NamedTuple


class Branch(NamedTuple):
    """One rank's part in the gather, to which every rank contributes one row.

    The rank collects the rows of a run of consecutive ranks, beginning with its own row.
    """

    length: int  # the number of rows
    children: dict[int, range]  # the rows that each rank sends to this one
    parent: int | None  # the rank that all rows then go to


def gathering(rank: int, size: int) -> Branch:
    """Returns which rows a rank receives from which children, and the parent that it sends to.

    Example:
        >>> gathering(4, 7)
        Branch(length=3, children={5: range(1, 2), 6: range(2, 3)}, parent=0)
    """
    lowest_bit = rank & -rank
    length = min(lowest_bit or size, size - rank)
    distances = [1 << bit for bit in range((length - 1).bit_length())]
    children = {rank + first: range(first, min(2 * first, length)) for first in distances}
    return Branch(length, children, rank - lowest_bit if rank else None)
