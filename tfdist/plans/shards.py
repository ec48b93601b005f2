"""How sharding divides a tensor among ranks."""

import math
from collections.abc import Sequence
from typing import NamedTuple

MIN_TABLE_BYTES = 16 * 2**20
"""From this size on, `shard_optimizer` shards an embedding table, and not only its state."""


def min_sharded_bytes(fusion_bytes: int) -> int:
    """Returns the size from which a variable is sharded.

    Sharding costs three messages in each step, which a smaller variable is not worth.
    """
    return fusion_bytes // 256


def packed_block_bytes(largest_bytes: int, fusion_bytes: int) -> int:
    """Returns how many bytes of weights a GPU gathers in one message, given the largest weight.

    The result is `largest_bytes`, since that weight needs a buffer of its size anyway, limited to
    between 2 and 8 times `fusion_bytes`. The upper limit keeps one large table from enlarging all
    messages. By default it is 128 MiB, a size at which a call's latency hardly matters.

    Example:
        >>> [packed_block_bytes(largest, fusion_bytes=16) for largest in (4, 100, 1000)]
        [32, 100, 128]
    """
    return min(max(largest_bytes, 2 * fusion_bytes), 8 * fusion_bytes)


def split_rows(rows: int, holders: int) -> list[slice]:
    """Returns the rows that each holder has of a variable that is split by rows."""
    return [
        slice(rows * index // holders, rows * (index + 1) // holders) for index in range(holders)
    ]


class RowLayout(NamedTuple):
    """A tensor as a matrix, of which each rank has a run of rows.

    All ranks have the same number of rows, except that the last ranks may have fewer or none.

    Example:
        >>> [RowLayout.of((10, 4), 3).rows_of(rank) for rank in range(3)]
        [range(0, 4), range(4, 8), range(8, 10)]
    """

    rows: int
    width: int
    ranks: int

    @classmethod
    def of(cls, shape: Sequence[int], ranks: int) -> "RowLayout":
        """Divides a matrix by rows, which allows lookups, and any other tensor by elements."""
        if len(shape) == 2 and shape[0] >= ranks:
            return cls(shape[0], shape[1], ranks)
        return cls(math.prod(shape), 1, ranks)

    @property
    def padded_rows(self) -> int:
        """The number of rows in each rank's message, including padding.

        A message has an even number of elements, since 16-bit floats are sent in pairs.
        """
        rows = -(-self.rows // self.ranks)
        return rows + rows * self.width % 2

    def rows_of(self, group_rank: int) -> range:
        """Returns the rows of a rank's shard."""
        start = group_rank * self.padded_rows
        return range(min(start, self.rows), min(start + self.padded_rows, self.rows))

    def span_of(self, rows: range) -> range:
        """Returns the elements of some rows in the flattened tensor."""
        return range(rows.start * self.width, rows.stop * self.width)


def backup_ranks(hosts: Sequence[str]) -> list[int]:
    """Returns, for each rank, the rank that keeps a copy of its shards.

    The copy is on another host, unless the rank's own host has more than half of all ranks.

    Example:
        >>> backup_ranks("aabb"), backup_ranks("aaa")
        ([2, 3, 0, 1], [1, 2, 0])
    """
    order = sorted(range(len(hosts)), key=hosts.__getitem__)
    shift = max(map(hosts.count, hosts)) % len(hosts) or 1
    return [order[(order.index(rank) + shift) % len(order)] for rank in range(len(order))]
