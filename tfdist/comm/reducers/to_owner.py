"""Reduce-scatter to the owners of values, and all-gather from them."""

import itertools
from collections.abc import Sequence

import tensorflow as tf

from tfdist.comm.backends.p2p.buffer_pool import ALIGNMENT_BYTES
from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.reducers.base import Message, Steps
from tfdist.comm.reducers.packing import join, split
from tfdist.comm.tensors import Copies, size_bytes

_MIN_CHUNK_BYTES = 2**20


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
        self._group, self._across, self.size = group, across, group.size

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
        """Each value of another rank as that one has it, given its shape and dtype; None for this rank's own."""
        shards = self._shards(values, owners)
        *owned, zeros = shards[self._group.rank]
        # Horovod's operations are not stateful: with a constant input, TensorFlow would run them only once.
        shard = join([*owned, zeros]) if owned else tf.fill(zeros.shape, tf.reshape(values[0], [-1])[0])
        gathered = yield Message(lambda name: self._group.all_gather(shard, name), shard)
        # One split: TensorFlow copies what it splits, so splitting by rank first would copy all weights once more.
        pieces = iter(split(gathered, [value for shard in shards for value in shard]))
        found = [iter([next(pieces) for _ in shard]) for shard in shards]
        return [None if owner == self._group.rank else next(found[owner]) for owner in owners]

    def _shards(self, values: list[tf.Tensor], owners: Sequence[int]) -> list[list[tf.Tensor]]:
        """The values that each rank owns, and zeros up to the length of the longest shard."""
        shards: list[list[tf.Tensor]] = [[] for _ in range(self._group.size)]
        for value, owner in zip(values, owners, strict=True):
            shards[owner].append(value)
        sizes = [sum(value.shape.num_elements() for value in shard) for shard in shards]
        return [[*shard, tf.zeros([max(sizes) - size], values[0].dtype)] for shard, size in zip(shards, sizes, strict=True)]


class Chunks:
    """Cuts large values, so that a bucket need not hold a whole one for every rank, and joins their results.

    Attributes:
        values: The copies of each chunk; views, not new tensors.
        sources: The index of the value that each chunk is of.
    """

    def __init__(self, values: list[Copies], chunk_bytes: int) -> None:
        cut = [list(zip(*(_cut(copy, max(chunk_bytes, _MIN_CHUNK_BYTES)) for copy in copies), strict=True)) for copies in values]
        self.values = [list(copies) for chunks in cut for copies in chunks]
        self.sources = [source for source, chunks in enumerate(cut) for _ in chunks]
        self._shapes = [copies[0].shape for copies in values]
        self._starts = [0, *itertools.accumulate(map(len, cut))]
        self._results: dict[int, tf.Tensor] = {}

    def complete(self, index: int, result: tf.Tensor | None) -> tf.Tensor | None:
        """Takes a chunk's result; for the last of a value it returns the whole, which keeps no bucket alive."""
        if result is None:
            return None
        self._results[index], source = result, self.sources[index]
        indices = range(self._starts[source], self._starts[source + 1])
        if not all(each in self._results for each in indices):
            return None
        parts = [self._results.pop(each) for each in indices]
        # A snapshot copies only what shares its buffer.
        return tf.raw_ops.Snapshot(input=result) if len(parts) == 1 else tf.reshape(tf.concat(parts, 0), self._shapes[source])


def _cut(tensor: tf.Tensor, chunk_bytes: int) -> list[tf.Tensor]:
    count, length = -(-size_bytes(tensor) // chunk_bytes), tensor.shape.num_elements()
    if count <= 1:
        return [tensor]
    step = -(-length // (count * ALIGNMENT_BYTES)) * ALIGNMENT_BYTES  # an aligned slice is no copy
    with tf.device(tensor.device):
        flat = tf.reshape(tensor, [-1])
        return [tf.slice(flat, [start], [min(step, length - start)]) for start in range(0, length, step)]
