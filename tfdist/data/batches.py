"""Sharding of a global batch over replicas, and padding of the shards."""

import functools
import itertools
from collections.abc import Callable, Sequence
from typing import TypeVar

import tensorflow as tf

from tfdist.errors import UnsupportedError

_Batch = TypeVar("_Batch")
Padding = tuple[tuple[object, tuple[int, ...]], ...]
"""For each component of a batch: its padding value, and the axes that are padded to the longest
sample. Empty for no padding.
"""


def shard_bounds(
    size: int | tf.Tensor, replica: int, num_replicas: int
) -> tuple[int | tf.Tensor, int | tf.Tensor]:
    """Returns the start and the (exclusive) end of one replica's shard of a batch.

    ```
    size = 10, num_replicas = 4          size = 3, num_replicas = 4
    replica   0    1    2    3           replica   0   1   2   3
    samples  0-2  3-5  6-7  8-9          samples   0   1   2   -        replica 3 gets none
    ```

    Shards differ by at most one sample, and no sample is dropped or repeated. The first replicas
    take the remainder, so that no shard of a smaller batch is larger.

    Example:
        >>> [shard_bounds(10, replica, 4) for replica in range(4)]
        [(0, 3), (3, 6), (6, 8), (8, 10)]
    """
    base_size = size // num_replicas
    remainder = size % num_replicas

    def start_of(index: int) -> int | tf.Tensor:
        # The second term is min(index, remainder), written so that either may be a tensor.
        return index * base_size + (index + remainder - abs(index - remainder)) // 2

    return start_of(replica), start_of(replica + 1)


def local_batch_size(
    size: int | tf.Tensor, replicas: Sequence[int], num_replicas: int
) -> int | tf.Tensor:
    """Counts the samples of a global batch that belong to `replicas`."""
    bounds = (shard_bounds(size, replica, num_replicas) for replica in replicas)
    return sum(end - start for start, end in bounds)


def take_shard(batch: _Batch, replica: int | tf.Tensor, num_replicas: int | tf.Tensor) -> _Batch:
    """Returns one replica's shard of a batch.

    Each component is sharded by its own length: zipped datasets may differ in batch size.
    """
    if count_samples(batch) is None:
        raise UnsupportedError(
            "A dataset must be batched before several replicas train on it, but its elements "
            "have no batch dimension.",
            element_shapes=tf.nest.map_structure(lambda part: getattr(part, "shape", part), batch),
        )

    def take(component: object) -> object:
        size = count_samples(component)
        if size is None:
            return component
        return slice_batch(component, *shard_bounds(size, replica, num_replicas))

    return tf.nest.map_structure(take, batch)


def take_shards(batch: _Batch, replicas: Sequence[int], num_replicas: int) -> tuple[_Batch, ...]:
    """Returns `take_shard` for some replicas.

    The bounds of all dense components are computed together, since in an input pipeline each scalar
    operation takes about as long as a slice.
    """
    components = tf.nest.flatten(batch)
    sizes = _dynamic_sizes(components)
    if sizes is None:
        return tuple(take_shard(batch, replica, num_replicas) for replica in replicas)

    base_sizes = sizes // num_replicas
    remainders = sizes % num_replicas

    @functools.cache
    def starts_of(replica: int) -> list[tf.Tensor]:
        return tf.split(replica * base_sizes + tf.minimum(remainders, replica), len(components))

    stride = tf.constant([1], tf.int64)
    shards = []
    for replica in replicas:
        parts = []
        for component, start, end in zip(
            components, starts_of(replica), starts_of(replica + 1), strict=True
        ):
            part = tf.strided_slice(component, start, end, stride)
            part.set_shape(component.shape)
            parts.append(part)
        shards.append(tf.nest.pack_sequence_as(batch, parts))
    return tuple(shards)


def _dynamic_sizes(components: Sequence[tf.Tensor]) -> tf.Tensor | None:
    """Returns the number of rows of each component, as a vector.

    Returns None unless all components are dense tensors whose batch size is not static.
    """
    if not components or not all(map(_has_dynamic_size, components)):
        return None
    ranks = [component.shape.rank for component in components]
    shapes = tf.concat([tf.shape(component, tf.int64) for component in components], 0)
    return tf.gather(shapes, [0, *itertools.accumulate(ranks[:-1])])


def _has_dynamic_size(component: tf.Tensor) -> bool:
    is_dense = isinstance(component, tf.Tensor)
    return is_dense and bool(component.shape.rank) and component.shape[0] is None


def slice_batch(batch: _Batch, start: int | tf.Tensor, end: int | tf.Tensor) -> _Batch:
    """Slices each component of a batch; those without a batch dimension are left as they are."""

    def take(component: tf.Tensor) -> tf.Tensor:
        if isinstance(component, tf.SparseTensor):
            rest = component.dense_shape[1:]
            first = tf.concat([[start], tf.zeros_like(rest)], 0)
            return tf.sparse.slice(component, first, tf.concat([[end - start], rest], 0))
        return component[start:end] if _has_batch_axis(component) else component

    return tf.nest.map_structure(take, batch)


def count_samples(batch: object) -> tf.Tensor:
    """Returns the batch size as an int64 tensor.

    It is the length of the first component that has a batch dimension, or None if none has.
    """
    for component in tf.nest.flatten(batch):
        if isinstance(component, tf.SparseTensor):
            return component.dense_shape[0]
        if isinstance(component, tf.RaggedTensor):
            return component.nrows(tf.int64)
        if _has_batch_axis(component):
            # A constant where the size is static: TensorFlow does not fold an element of
            # `tf.shape`.
            shape = tf.shape(component, tf.int64) if component.shape[0] is None else None
            with tf.device("CPU:0"):  # where TensorFlow keeps the shape of a GPU's tensor too
                return tf.constant(component.shape[0], tf.int64) if shape is None else shape[0]
    return None


def static_count(batch: object) -> int | None:
    """Returns the batch size if the static shapes show it, and otherwise None."""
    sizes = (component.shape[0] for component in tf.nest.flatten(batch) if is_batched(component))
    return next(sizes, None)


def is_nonempty(batch: object) -> bool:
    """Returns whether the static shapes show that `count_samples` is above 0."""
    return bool(static_count(batch))


def is_batched(component: object) -> bool:
    """Returns whether a component is a dense, ragged or sparse tensor with a batch dimension."""
    return _has_batch_axis(component) or isinstance(component, tf.SparseTensor)


def first_rows(component: tf.Tensor, rows: int | tf.Tensor) -> tf.Tensor:
    """Returns up to `rows` leading rows of a dense, ragged or sparse tensor.

    If `rows` is in host memory, it is not copied to the GPU that holds a dense tensor.
    """
    if not isinstance(component, tf.Tensor):
        return slice_batch(
            component, 0, tf.minimum(tf.cast(rows, tf.int64), count_samples(component))
        )
    with tf.device("CPU:0"):
        end = tf.reshape(tf.cast(rows, tf.int32), [1])
    first = tf.strided_slice(component, [0], end, [1])
    if component.shape.rank:
        first.set_shape([None, *component.shape[1:]])
    return first


def divides_evenly(batch: object, num_replicas: int) -> tf.Tensor:
    """Returns whether all replicas get equally many samples of each component."""
    components = tf.nest.flatten(batch)
    sizes = _dynamic_sizes(components)
    if sizes is None:
        counts = [count for count in map(count_samples, components) if count is not None]
        sizes = tf.stack(counts or [0])
    return tf.reduce_all(sizes % num_replicas == 0)


def _has_batch_axis(component: tf.Tensor) -> bool:
    return isinstance(component, tf.Tensor | tf.RaggedTensor) and component.shape.rank != 0


def with_unknown_batch_size(spec: tf.TypeSpec) -> tf.TypeSpec:
    """Returns the spec of a dense batch with its batch size unknown; any other spec as it is."""
    if isinstance(spec, tf.TensorSpec) and spec.shape.rank:
        return tf.TensorSpec([None, *spec.shape[1:]], spec.dtype)
    return spec


def empty_like(spec: tf.TypeSpec) -> tf.Tensor | tf.RaggedTensor | tf.SparseTensor:
    """Returns a batch of no samples."""
    zeros = tf.zeros([0, *(size or 0 for size in spec.shape[1:])], spec.dtype)
    if isinstance(spec, tf.RaggedTensorSpec):
        return tf.RaggedTensor.from_tensor(zeros, ragged_rank=spec.ragged_rank)
    return tf.sparse.from_dense(zeros) if isinstance(spec, tf.SparseTensorSpec) else zeros


def pad_to_longest(
    shards: Sequence[_Batch], padding: Padding, longest: Callable[[tf.Tensor], tf.Tensor]
) -> tuple[_Batch, ...]:
    """Pads this rank's shards to the length of the longest sample on any rank.

    The shards must already be padded to one common length. `longest` returns the maximum of a
    length over all ranks.
    """

    def pad(
        column: Sequence[tf.Tensor], value: object, axes: tuple[int, ...]
    ) -> Sequence[tf.Tensor]:
        if not axes:
            return column
        shape = tf.shape(column[0], tf.int64)
        missing = [
            longest(shape[axis]) - shape[axis] if axis in axes else 0
            for axis in range(column[0].shape.rank)
        ]
        after = tf.stack([tf.cast(amount, tf.int64) for amount in missing])
        return [
            tf.pad(tensor, tf.stack([tf.zeros_like(after), after], 1), constant_values=value)
            for tensor in column
        ]

    columns = zip(*(tf.nest.flatten(shard) for shard in shards), strict=True)
    padded_columns = [
        pad(column, value, axes) for column, (value, axes) in zip(columns, padding, strict=True)
    ]
    padded = zip(*padded_columns, strict=True)
    return tuple(
        tf.nest.pack_sequence_as(shard, list(flat))
        for shard, flat in zip(shards, padded, strict=True)
    )
