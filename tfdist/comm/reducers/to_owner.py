"""Reduce-scatter to the owners of values, and all-gather from them."""

import collections
from collections.abc import Sequence

import tensorflow as tf

from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.reducers.base import FlatSteps, is_worth_compressing, Message, Steps
from tfdist.comm.reducers.compressed import CompressedReduceScatter
from tfdist.comm.reducers.oversized import slice_along
from tfdist.comm.reducers.packing import concatenate, join, split
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.tensors import Copies, host_variable
from tfdist.plans.owners import plan_owner_messages, plan_residual_messages, Route, SPLIT_BY_ROWS
from tfdist.xla.scopes import is_compiled, outside_xla


class OwnerReducer:
    """Reduces the values of a bucket to their owners, or broadcasts them from their owners.

    ```
    values a b c d, of rank 0 1 0 1       sorted by owner, padded to the longest shard: a c | b d
    to_owners      reduce-scatter         rank 0 gets the sums of a c, rank 1 those of b d
    from_owners    all-gather             both get a c | b d
    ```

    Together the two operations send as much as an all-reduce, if the shards are of similar size. If
    `group` is the ranks of one host, each owner also all-reduces its shard with the corresponding
    owners on other hosts, `across`. Only `to_owners` uses `compressed`, so weights are never
    compressed.

    The above describes `Route.OWNERS`. On `Route.ROWS`, each value is a matrix with a row for each
    rank, and the matrices are joined side by side. On `Route.ALL_REDUCE`, values are joined without
    padding.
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
        # Adding -0.0 changes no bit of any float; adding 0.0 would change -0.0. It is a variable,
        # since TensorFlow would fold constants into a buffer that the all-reduce overwrites.
        self._negative_zero = host_variable(-0.0, tf.float32)

    def to_owners(
        self,
        route: Route,
        values: list[tf.Tensor],
        owners: Sequence[int],
        state: ReducerState | None = None,
    ) -> Steps:
        """Sums each value over all ranks, exactly unless a state is given.

        The result is None for values that other ranks own; on `Route.ROWS`, it is this rank's row.
        """
        if route is Route.ROWS:
            shard = yield from self._reduce_scatter(tf.reshape(concatenate(values, 1), [-1]), state)
            return split(shard, [tf.TensorSpec(value.shape[1:]) for value in values])

        if route is Route.ALL_REDUCE:
            padded = [*values, tf.zeros([-_count(values) % self.size], values[0].dtype)]
            shard = yield from self._reduce_scatter(join(padded), state)
            total = yield Message(lambda name: self._group.all_gather(shard, name))
            sums = zip(split(total, padded)[:-1], owners, strict=True)
            return [value if owner == self.rank else None for value, owner in sums]

        layout = _OwnerLayout(values, owners, self.size)
        shard = yield from self._reduce_scatter(join(layout.pieces), state)
        owned = iter(split(shard, layout.shard(self.rank)))
        return [next(owned) if owner == self.rank else None for owner in owners]

    def from_owners(self, route: Route, values: list[tf.Tensor], owners: Sequence[int]) -> Steps:
        """Receives each value from its owner; the result is None for this rank's own values.

        The local values must have their owners' shapes and dtypes. On `Route.ROWS` they are this
        rank's rows, and the results are the matrices.
        """
        if route is Route.ROWS:
            shard = join(values)
            gathered = yield Message(lambda name: self._group.all_gather(shard, name), shard)
            matrix = tf.reshape(gathered, [self.size, shard.shape[0]])
            return tf.split(matrix, [value.shape[0] for value in values], axis=1)

        if route is Route.ALL_REDUCE:
            received = yield from self._broadcast_by_sum(values, owners)
        else:
            received = yield from self._broadcast_by_gather(values, owners)
        pairs = zip(received, owners, strict=True)
        return [None if owner == self.rank else value for value, owner in pairs]

    def _reduce_scatter(self, packed: tf.Tensor, state: ReducerState | None) -> FlatSteps:
        if self._compressed is not None and state is not None and is_worth_compressing([packed]):
            return (yield from self._compressed.steps(packed, state))
        shard = yield Message(
            lambda name: self._group.reduce_scatter(_unshared(packed), name), packed
        )
        across = self._across
        if across is not None:
            shard = yield Message(lambda name: across.all_reduce(shard, name), shard)
        return shard

    def _broadcast_by_gather(self, values: list[tf.Tensor], owners: Sequence[int]) -> Steps:
        layout = _OwnerLayout(values, owners, self.size)
        # Horovod's operations are not stateful: with a constant input, TensorFlow would run them
        # only once.
        if self.rank in owners:
            shard = join(layout.shard(self.rank))
        else:
            shard = tf.fill([layout.shard_length], tf.reshape(values[0], [-1])[0])
        gathered = yield Message(lambda name: self._group.all_gather(shard, name), shard)
        # One split: TensorFlow copies what it splits, so splitting by rank first would copy all
        # weights once more.
        pieces = split(gathered, layout.pieces)
        return [pieces[layout.positions[index]] for index in range(len(values))]

    def _broadcast_by_sum(self, values: list[tf.Tensor], owners: Sequence[int]) -> Steps:
        with outside_xla():
            zero = tf.cast(self._negative_zero.read_value(), values[0].dtype)
        pairs = zip(values, owners, strict=True)
        packed = join(
            [value if owner == self.rank else tf.fill(value.shape, zero) for value, owner in pairs]
        )
        total = yield Message(lambda name: self._group.all_reduce(_unshared(packed), name), packed)
        return split(total, values)


class _OwnerLayout:
    """Values sorted by owner, with zeros that pad each rank's shard to the longest.

    Attributes:
        shard_length: The elements of each shard.
        pieces: The values and the zeros. Ranks that own nothing add no piece.
        positions: For the index of each value, its index in `pieces`.
    """

    def __init__(self, values: list[tf.Tensor], owners: Sequence[int], ranks: int) -> None:
        self._dtype = values[0].dtype
        self._by_owner = collections.defaultdict[int, list[tf.Tensor]](list)
        for value, owner in zip(values, owners, strict=True):
            self._by_owner[owner].append(value)
        self.shard_length = max(map(_count, self._by_owner.values()))

        self.pieces: list[tf.Tensor] = []
        self.positions: dict[int, int] = {}
        end = 0
        for index in sorted(range(len(values)), key=owners.__getitem__):
            start = owners[index] * self.shard_length
            if start > end:
                self.pieces.append(tf.zeros([start - end], self._dtype))
                end = start
            self.positions[index] = len(self.pieces)
            self.pieces.append(values[index])
            end += values[index].shape.num_elements()
        self.pieces.append(tf.zeros([ranks * self.shard_length - end], self._dtype))

    def shard(self, rank: int) -> list[tf.Tensor]:
        """Returns a rank's values, followed by its padding."""
        owned = self._by_owner[rank]
        return [*owned, tf.zeros([self.shard_length - _count(owned)], self._dtype)]


class Chunks:
    """Values that are cut into the messages of `plan_owner_messages`, and joined again.

    A value that is `SPLIT_BY_ROWS` is cut along its last axis, which holds one rank's shard.

    Attributes:
        values: The copies of each chunk.
        sources: The index of the value that each chunk belongs to.
        messages: The indices of the chunks in each message.
        routes: The route of each message.
    """

    def __init__(
        self,
        values: list[Copies],
        dtypes: list[tf.DType],
        owners: Sequence[int],
        fusion_bytes: int,
        ranks: int,
        *,
        has_residuals: bool,
    ) -> None:
        self._shapes = [copies[0].shape for copies in values]
        self._are_split = [owner == SPLIT_BY_ROWS for owner in owners]
        sizes = []
        for shape, dtype, is_split in zip(self._shapes, dtypes, self._are_split, strict=True):
            length = shape[-1] if is_split else shape.num_elements()
            sizes.append(length * dtype.size)
        names = [dtype.name for dtype in dtypes]
        planner = plan_residual_messages if has_residuals else plan_owner_messages
        plan = planner(sizes, names, owners, ranks, fusion_bytes, is_compiled=is_compiled())

        self.routes = [message.route for message in plan]
        self.messages: list[list[int]] = []
        self.values: list[Copies] = []
        self.sources: list[int] = []
        for route, chunks in plan:
            first = len(self.values)
            self.messages.append(list(range(first, first + len(chunks))))
            for source, span_bytes in chunks:
                itemsize = dtypes[source].size
                span = range(span_bytes.start // itemsize, span_bytes.stop // itemsize)
                self.values.append([_cut(copy, span, route) for copy in values[source]])
                self.sources.append(source)
        self._counts = collections.Counter(self.sources)
        self._results: dict[int, dict[int, tf.Tensor]] = collections.defaultdict(dict)

    def complete(self, index: int, result: tf.Tensor | None) -> tf.Tensor | None:
        """Records a chunk's result, and returns the full value after its last chunk.

        Returns None until all chunks of the value have a result. The returned value keeps no bucket
        alive.
        """
        source = self.sources[index]
        if result is not None:
            self._results[source][index] = result
        if len(self._results[source]) < self._counts[source]:
            return None
        parts = self._results.pop(source)
        if len(parts) > 1:
            joined = tf.concat([parts[chunk] for chunk in sorted(parts)], -1)
            return joined if self._are_split[source] else tf.reshape(joined, self._shapes[source])
        return result if is_compiled() else _unshared(result)


def _cut(tensor: tf.Tensor, span: range, route: Route) -> tf.Tensor:
    if route is Route.ROWS:
        return slice_along(tensor, -1, span)
    if len(span) == tensor.shape.num_elements():
        return tensor
    with tf.device(tensor.device):
        return slice_along(tf.reshape(tensor, [-1]), 0, span)


def _count(tensors: Sequence[tf.Tensor]) -> int:
    return sum(tensor.shape.num_elements() for tensor in tensors)


def _unshared(tensor: tf.Tensor) -> tf.Tensor:
    """Copies a tensor only if it shares its buffer, so that a backend may add in place."""
    return tf.raw_ops.Snapshot(input=tensor)
