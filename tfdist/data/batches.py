"""Which rows of a global batch belong to which replica, and how long they are."""

from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

Padding = tuple[tuple[Any, tuple[int, ...]], ...]
"""For each component of a batch: what it is filled with, and along which axes it is as long as the longest row; empty for none."""


def replica_rows(rows: Any, replica: int, num_replicas: int) -> tuple[Any, Any]:
    """The first row, and the one after the last, of one replica's part of a batch.

    ```
    rows = 10, num_replicas = 4          rows = 3, num_replicas = 4
    replica   0    1    2    3           replica   0   1   2   3
    rows     0-2  3-5  6-7  8-9          rows      0   1   2   -        replica 3 gets none
    ```

    Parts differ by one row at the most, and no row is left out or given twice. The first ones have the rows that are over, so that
    no part of a smaller batch is larger. `rows` may be an integer tensor.

    Example:
        >>> [replica_rows(10, replica, 4) for replica in range(4)]
        [(0, 3), (3, 6), (6, 8), (8, 10)]
    """
    each, over = rows // num_replicas, rows % num_replicas
    # The lesser of two numbers, of which any may be a tensor.
    first, end = (number * each + (number + over - abs(number - over)) // 2 for number in (replica, replica + 1))
    return first, end


def rank_rows(rows: int, parts: Sequence[int], num_replicas: int) -> int:
    """How many rows of a batch belong to some replicas."""
    return sum(end - start for start, end in (replica_rows(rows, part, num_replicas) for part in parts))


def take_shard(batch: Any, replica: int, num_replicas: int) -> Any:
    """The part of a batch that belongs to one replica; see `replica_rows`.

    Each component is divided by its own rows: what was zipped may be batched in different sizes.
    """
    if count_samples(batch) is None:
        raise ValueError(
            "A dataset must be batched before it is trained on by several replicas, so that there are rows to divide. Received: "
            f"elements without a batch dimension, {tf.nest.map_structure(lambda part: getattr(part, 'shape', part), batch)}."
        )

    def take(component: Any) -> Any:
        rows = count_samples(component)
        return component if rows is None else slice_rows(component, *replica_rows(rows, replica, num_replicas))

    return tf.nest.map_structure(take, batch)


def slice_rows(batch: Any, start: Any, end: Any) -> Any:
    """Some rows of each component of a batch; those without rows are left as they are."""

    def take(component: Any) -> Any:
        if isinstance(component, tf.SparseTensor):
            rest = component.dense_shape[1:]
            first = tf.concat([[start], tf.zeros_like(rest)], 0)
            return tf.sparse.slice(component, first, tf.concat([[end - start], rest], 0))
        return component[start:end] if _has_rows(component) else component

    return tf.nest.map_structure(take, batch)


def count_samples(batch: Any) -> Any:
    """The rows of a batch, as an int64 tensor: the length of its first component that has a batch dimension, else None."""
    for component in tf.nest.flatten(batch):
        if isinstance(component, tf.SparseTensor):
            return component.dense_shape[0]
        if isinstance(component, tf.RaggedTensor):
            return component.nrows(tf.int64)
        if _has_rows(component):
            # A constant where it is known: TensorFlow makes none of an element of `tf.shape`.
            return tf.shape(component, tf.int64)[0] if component.shape[0] is None else tf.constant(component.shape[0], tf.int64)
    return None


def _has_rows(component: Any) -> bool:
    return isinstance(component, tf.Tensor | tf.RaggedTensor) and component.shape.rank != 0


def empty_like(spec: Any) -> Any:
    """A batch without rows."""
    shape = [0, *(size or 0 for size in spec.shape[1:])]
    if isinstance(spec, tf.RaggedTensorSpec):
        return tf.RaggedTensor.from_tensor(tf.zeros(shape, spec.dtype), ragged_rank=spec.ragged_rank)
    if isinstance(spec, tf.SparseTensorSpec):
        return tf.sparse.from_dense(tf.zeros(shape, spec.dtype))
    return tf.zeros(shape, spec.dtype)


def pad_to_longest(parts: tuple[Any, ...], padding: Padding, longest: Callable[[Any], Any]) -> tuple[Any, ...]:
    """Makes the parts of this rank's replicas, which are as long as each other, as long as the `longest` of all ranks."""
    columns = zip(*(tf.nest.flatten(part) for part in parts), strict=True)
    padded = [_pad(column, value, axes, longest) for column, (value, axes) in zip(columns, padding, strict=True)]
    return tuple(tf.nest.pack_sequence_as(part, list(flat)) for part, flat in zip(parts, zip(*padded, strict=True), strict=True))


def _pad(column: tuple[Any, ...], value: Any, axes: tuple[int, ...], longest: Callable[[Any], Any]) -> tuple[Any, ...]:
    if not axes:
        return column
    shape = tf.shape(column[0], tf.int64)
    missing = [longest(shape[axis]) - shape[axis] if axis in axes else 0 for axis in range(column[0].shape.rank)]
    after = tf.stack([tf.cast(each, tf.int64) for each in missing])
    return tuple(tf.pad(part, tf.stack([tf.zeros_like(after), after], 1), constant_values=value) for part in column)
