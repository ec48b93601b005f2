"""Reduce-scatter to the owners of values, and all-gather from them."""

from collections.abc import Sequence

import tensorflow as tf

from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.reducers.base import Message, Steps
from tfdist.comm.reducers.packing import join, split


class OwnerReducer:
    """Reduces the values of a bucket to their owners, or broadcasts them from their owners.

    ```
    values a b c d, of rank 0 1 0 1       sorted by owner, each shard padded to the longest:   a c | b d
    to_owners      reduce-scatter         rank 0 gets the sums of a c, rank 1 those of b d
    from_owners    all-gather             both get a c | b d
    ```

    Together they send as much as an all-reduce, if the shards are of similar size. If `group` is the ranks of one host, each
    owner also all-reduces its shard with the corresponding owners on other hosts, `across`.
    """

    def __init__(self, group: Subgroup, across: Subgroup | None = None) -> None:
        self._group, self._across = group, across

    def to_owners(self, values: list[tf.Tensor], owners: Sequence[int]) -> Steps:
        """Sums each value over all ranks; None for the values that other ranks own."""
        shards = self._shards(values, owners)
        packed = join([value for shard in shards for value in shard])
        shard = yield Message(lambda name: self._group.reduce_scatter(packed, name), packed)
        across = self._across
        if across is not None:
            shard = yield Message(lambda name: across.all_reduce(shard, name), shard)
        owned = iter(split(shard, shards[self._group.rank]))
        return [next(owned) if owner == self._group.rank else None for owner in owners]

    def from_owners(self, values: list[tf.Tensor], owners: Sequence[int]) -> Steps:
        """Each value as its owner has it; other ranks supply only its shape and dtype."""
        shards = self._shards(values, owners)
        *owned, zeros = shards[self._group.rank]
        # Horovod's operations are not stateful: with a constant input, TensorFlow would run them only once.
        shard = join([*owned, zeros]) if owned else tf.fill(zeros.shape, tf.reshape(values[0], [-1])[0])
        gathered = yield Message(lambda name: self._group.all_gather(shard, name), shard)
        # One split: TensorFlow copies what it splits, so splitting by rank first would copy all weights once more.
        pieces = iter(split(gathered, [value for shard in shards for value in shard]))
        found = [iter([next(pieces) for _ in shard]) for shard in shards]
        return [next(found[owner]) for owner in owners]

    def _shards(self, values: list[tf.Tensor], owners: Sequence[int]) -> list[list[tf.Tensor]]:
        """The values that each rank owns, and zeros up to the length of the longest shard."""
        shards: list[list[tf.Tensor]] = [[] for _ in range(self._group.size)]
        for value, owner in zip(values, owners, strict=True):
            shards[owner].append(value)
        sizes = [sum(value.shape.num_elements() for value in shard) for shard in shards]
        return [[*shard, tf.zeros([max(sizes) - size], values[0].dtype)] for shard, size in zip(shards, sizes, strict=True)]
