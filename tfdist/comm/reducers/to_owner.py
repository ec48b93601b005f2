"""Sums that one rank needs, and values that one rank has for all."""

from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.reducers.base import Message, Steps, sum_copies
from tfdist.comm.reducers.packing import join, split


class OwnerReducer:
    """Sends the values of a bucket to their owners, or from them to all.

    ```
    values a b c d, of rank 0 1 0 1       in a bucket they lie by owner, each part as long as the longest:   a c | b d
    to_owners      reduce-scatter         rank 0 gets the sums of a c, rank 1 those of b d
    from_owners    all-gather             both get a c | b d
    ```

    Together they send what an all-reduce sends, if owners have parts of about the same size. Where each host has owners of its own,
    these add up their sums across, and only they.

    Args:
        group: All ranks, or those of this host.
        across: Those with this one's place on each host; None if all are in `group`.
    """

    def __init__(self, group: Subgroup, across: Subgroup | None = None) -> None:
        self._group, self._across = group, across

    def to_owners(self, values: list[list[Any]], owners: Sequence[int]) -> Steps:
        """Sums the copies of each value over all ranks; the result of others' is None."""
        parts = self._parts(sum_copies(values), owners)
        packed = join([value for part in parts for value in part])
        part = yield Message(lambda name: self._group.reduce_scatter(packed, name), packed)
        across = self._across
        if across is not None:
            part = yield Message(lambda name: across.all_reduce(part, name), part)
        mine = iter(split(part, parts[self._group.rank]))
        return [next(mine) if owner == self._group.rank else None for owner in owners]

    def from_owners(self, values: list[list[Any]], owners: Sequence[int]) -> Steps:
        """Each value as its owner has it; of the others, only shape and dtype are used."""
        firsts = [copies[0] for copies in values]
        parts = self._parts(firsts, owners)
        *mine, zeros = parts[self._group.rank]
        # Horovod's operations do not say that they have an effect: of a constant, TensorFlow would compute them once.
        part = join([*mine, zeros]) if mine else tf.fill(zeros.shape, tf.reshape(firsts[0], [-1])[0])
        gathered = yield Message(lambda name: self._group.all_gather(part, name), part)
        # In one go: TensorFlow copies what it splits, and to split by ranks first would copy all weights once more.
        pieces = iter(split(gathered, [value for part in parts for value in part]))
        found = [iter([next(pieces) for _ in part]) for part in parts]
        return [next(found[owner]) for owner in owners]

    def _parts(self, values: list[Any], owners: Sequence[int]) -> list[list[Any]]:
        """What each rank owns, and zeros up to the length of the longest part."""
        parts: list[list[Any]] = [[] for _ in range(self._group.size)]
        for value, owner in zip(values, owners, strict=True):
            parts[owner].append(value)
        sizes = [sum(value.shape.num_elements() for value in part) for part in parts]
        return [[*part, tf.zeros([max(sizes) - size], values[0].dtype)] for part, size in zip(parts, sizes, strict=True)]
