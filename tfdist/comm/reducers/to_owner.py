"""Reduce-scatter to the owners of values, and all-gather from them."""

import collections
import itertools
from collections.abc import Sequence

import tensorflow as tf

from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.reducers.base import is_worth_compressing, Message, Steps
from tfdist.comm.reducers.compressed import CompressedReduceScatter
from tfdist.comm.reducers.packing import join, split
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.tensors import Copies
from tfdist.plans.buckets import cut_owner_bucket, full_bytes, plan_owner_buckets
from tfdist.xla.scopes import is_compiled

_MIN_CHUNK_BYTES = 2**20
_SLACK = 1.02  # so that a bias adds no message to those that its kernel fills


class OwnerReducer:
    """Reduces the values of a bucket to their owners, or broadcasts them from their owners.

    ```
    values a b c d, of rank 0 1 0 1       sorted by owner, padded to the longest shard: a c | b d
    to_owners      reduce-scatter         rank 0 gets the sums of a c, rank 1 those of b d
    from_owners    all-gather             both get a c | b d
    ```

    Together they send as much as an all-reduce, if the shards are of similar size. If `group` is
    the ranks of one host, each owner also all-reduces its shard with the corresponding owners on
    other hosts, `across`. Weights are never `compressed`.
    """

    def __init__(
        self,
        group: Subgroup,
        across: Subgroup | None = None,
        compressed: CompressedReduceScatter | None = None,
    ) -> None:
        self._group = group
        self._across = across
        self._compressed = compressed
        self.size = group.size
        self.rank = group.rank

    def to_owners(
        self, values: list[tf.Tensor], owners: Sequence[int], state: ReducerState | None = None
    ) -> Steps:
        """Sums each value over all ranks, exactly unless a state is given.

        The result is None for values that other ranks own.
        """
        shards = self._shards(values, owners)
        across = self._across
        packed = join([value for shard in shards for value in shard])
        if self._compressed is not None and state is not None and is_worth_compressing([packed]):
            shard = yield from self._compressed.steps(packed, state)
        else:
            shard = yield Message(lambda name: self._group.reduce_scatter(packed, name), packed)
            if across is not None:
                shard = yield Message(lambda name: across.all_reduce(shard, name), shard)
        owned = iter(split(shard, shards[self._group.rank]))
        return [next(owned) if owner == self._group.rank else None for owner in owners]

    def from_owners(self, values: list[tf.Tensor], owners: Sequence[int]) -> Steps:
        """Receives each value from its owner; the result is None for this rank's own values.

        The local values must have their owners' shapes and dtypes.
        """
        shards = self._shards(values, owners)
        *owned, zeros = shards[self._group.rank]
        # Horovod's operations are not stateful: with a constant input, TensorFlow would run them
        # only once.
        if owned:
            shard = join([*owned, zeros])
        else:
            shard = tf.fill(zeros.shape, tf.reshape(values[0], [-1])[0])
        gathered = yield Message(lambda name: self._group.all_gather(shard, name), shard)
        # One split: TensorFlow copies what it splits, so splitting by rank first would copy all
        # weights once more.
        pieces = iter(split(gathered, [value for shard in shards for value in shard]))
        by_owner = [iter([next(pieces) for _ in shard]) for shard in shards]
        return [None if owner == self._group.rank else next(by_owner[owner]) for owner in owners]

    def _shards(self, values: list[tf.Tensor], owners: Sequence[int]) -> list[list[tf.Tensor]]:
        """Returns each rank's values, followed by zeros up to the length of the longest shard."""
        shards: list[list[tf.Tensor]] = [[] for _ in range(self._group.size)]
        for value, owner in zip(values, owners, strict=True):
            shards[owner].append(value)
        sizes = [sum(value.shape.num_elements() for value in shard) for shard in shards]
        return [
            [*shard, tf.zeros([max(sizes) - size], values[0].dtype)]
            for shard, size in zip(shards, sizes, strict=True)
        ]


class Chunks:
    """The buckets of some values, cut into messages of about `fusion_bytes` and joined again.

    Attributes:
        values: The copies of each chunk; views, not new tensors.
        sources: The index of the value that each chunk belongs to.
        messages: The indices of the chunks in each message.
    """

    def __init__(
        self,
        values: list[Copies],
        dtypes: list[tf.DType],
        owners: Sequence[int],
        fusion_bytes: int,
        ranks: int,
    ) -> None:
        self._shapes = [copies[0].shape for copies in values]
        sizes = [
            shape.num_elements() * dtype.size
            for shape, dtype in zip(self._shapes, dtypes, strict=True)
        ]
        buckets = plan_owner_buckets(
            sizes, [dtype.name for dtype in dtypes], owners, full_bytes(sum(sizes), fusion_bytes)
        )
        shard_bytes = int(_SLACK * max(fusion_bytes // ranks, _MIN_CHUNK_BYTES))
        # In a compiled step cutting and joining are copies, which pay only for a bucket that dwarfs
        # the others.
        if is_compiled():
            shard_bytes = 2 * max([shard_bytes, *sizes])
        messages = [
            message
            for bucket in buckets
            for message in cut_owner_bucket(bucket, sizes, owners, shard_bytes)
        ]
        chunks = list(itertools.chain(*messages))
        numbers = itertools.count()
        self.messages = [[next(numbers) for _ in message] for message in messages]
        self.values = [
            [_cut(copy, span, dtypes[source].size) for copy in values[source]]
            for source, span in chunks
        ]
        self.sources = [source for source, _ in chunks]
        self._counts = collections.Counter(self.sources)
        self._results: dict[int, dict[int, tf.Tensor]] = collections.defaultdict(dict)

    def complete(self, index: int, result: tf.Tensor | None) -> tf.Tensor | None:
        """Records a chunk's result, and returns the full value after its last chunk.

        The returned value keeps no bucket alive.
        """
        source = self.sources[index]
        if result is not None:
            self._results[source][index] = result
        if len(self._results[source]) < self._counts[source]:
            return None
        parts = self._results.pop(source)
        if len(parts) > 1:
            joined = tf.concat([parts[chunk] for chunk in sorted(parts)], 0)
            return tf.reshape(joined, self._shapes[source])
        # A snapshot copies only a tensor that shares its buffer.
        return result if is_compiled() else tf.raw_ops.Snapshot(input=result)


def _cut(tensor: tf.Tensor, span_bytes: range, itemsize: int) -> tf.Tensor:
    if len(span_bytes) // itemsize == tensor.shape.num_elements():
        return tensor
    with tf.device(tensor.device):
        return tf.slice(
            tf.reshape(tensor, [-1]), [span_bytes.start // itemsize], [len(span_bytes) // itemsize]
        )
