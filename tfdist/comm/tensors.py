"""Helpers for dense and sparse gradients, and for other values of replicas."""

from collections.abc import Callable, Sequence
from typing import TypeAlias

import tensorflow as tf
from tensorflow.python.ops import resource_variable_ops

from tfdist._compat.variables import internal
from tfdist.attached import Field, Record
from tfdist.errors import ArgumentTypeError
from tfdist.xla.scopes import Outside, outside_xla

Gradient: TypeAlias = tf.Tensor | tf.IndexedSlices
Copies: TypeAlias = list[Gradient]
"""One value on each device of this rank."""


class _TensorInfo(Record):
    """What a collective knows of its result: its copy on each device, or each rank's length."""

    copies = Field[list[tf.Tensor] | None](None)
    lengths = Field[tf.Tensor | None](None)


def host_variable(value: object, dtype: tf.DType) -> tf.Variable:
    """Creates a single variable on the CPU, also in a strategy's scope or while tracing.

    A dataset can read it.
    """
    return variable_on("CPU:0", value, dtype)


def variable_on(device: str, value: object, dtype: tf.DType) -> tf.Variable:
    """Creates a single variable on a device, also in a strategy's scope or while tracing."""
    with tf.init_scope(), tf.device(device):
        return internal(resource_variable_ops.ResourceVariable(value, dtype=dtype, trainable=False))


def size_bytes(tensor: tf.Tensor | tf.TensorSpec) -> int:
    """Returns the static size of a tensor; 0 if it is unknown."""
    return int(tensor.shape.num_elements() or 0) * int(tensor.dtype.size)


def shape_on_host(tensor: tf.Tensor) -> tf.Tensor:
    """Returns the shape of a tensor as int64, without waiting for its GPU."""
    # TensorFlow keeps int32 in host memory, but would copy int64 through the GPU.
    with tf.device(tensor.device):
        shape = tf.shape(tensor, tf.int32 if "GPU" in tensor.device else tf.int64)
    with tf.device("CPU:0"):
        return tf.cast(shape, tf.int64)


def with_copies(copies: Sequence[tf.Tensor]) -> tf.Tensor:
    """Returns the first of a collective's equal results, annotated with all the copies."""
    if len(copies) > 1:
        _TensorInfo(copies[0]).copies = list(copies)
    return copies[0]


def copies_of(total: Gradient) -> list[tf.Tensor] | None:
    """Returns the copies of a sum that a collective has left on this rank's devices, or None."""
    return _TensorInfo(total).copies


def with_lengths(tensor: tf.Tensor, lengths: tf.Tensor) -> tf.Tensor:
    """Annotates a tensor to all-gather with each rank's number of rows, which saves a message.

    `lengths` is a scalar if the numbers are equal.
    """
    noted = tf.identity(tensor)
    _TensorInfo(noted).lengths = lengths
    return noted


def lengths_of(tensor: tf.Tensor) -> tf.Tensor | None:
    """Returns the lengths that `with_lengths` has recorded for a tensor, or None."""
    return _TensorInfo(tensor).lengths


def cast(tensor: tf.Tensor, dtype: tf.DType) -> tf.Tensor:
    """Casts a tensor and its copies, each on its device."""
    if tensor.dtype == dtype:
        return tensor
    results = []
    for copy in copies_of(tensor) or [tensor]:
        with tf.device(copy.device):
            results.append(tf.cast(copy, dtype))
    return with_copies(results)


def scale(value: Gradient, factor: float | tf.Tensor) -> Gradient:
    """Multiplies a tensor or slices in their own dtype; 0 times NaN or infinity is 0."""
    if isinstance(value, tf.IndexedSlices):
        return tf.IndexedSlices(scale(value.values, factor), value.indices, value.dense_shape)
    if not value.dtype.is_floating:
        return tf.cast(tf.cast(value, tf.float64) * tf.cast(factor, tf.float64), value.dtype)
    return tf.math.multiply_no_nan(value, tf.cast(factor, value.dtype))


def merge_duplicates(value: Gradient) -> Gradient:
    """Sums the slices with equal indices: Keras 3's Adam would square and add them one by one."""
    if not isinstance(value, tf.IndexedSlices):
        return value
    with outside_xla(Outside.DYNAMIC):
        indices, positions = tf.unique(value.indices)
    rows = tf.math.unsorted_segment_sum(value.values, positions, tf.size(indices))
    return tf.IndexedSlices(rows, indices, value.dense_shape)


def check_numbers(value: object) -> None:
    """Refuses to reduce booleans and strings."""
    if isinstance(value, tf.distribute.DistributedValues):
        value = value.values[0]
    dtype: tf.DType = getattr(value, "dtype", None)
    if dtype in (tf.bool, tf.string):
        raise ArgumentTypeError(
            "Replicas can sum numbers only: cast booleans to integers, and `gather` strings.",
            dtype=dtype.name,
        )


def mean(total: Gradient, count: int) -> Gradient:
    """Divides a sum by its count; integers give a float, as in TensorFlow on one process."""
    if total.dtype == tf.float64:
        # TensorFlow would round a Python factor to float32.
        return scale(total, tf.constant(1 / count, tf.float64))
    if isinstance(total, tf.IndexedSlices) or total.dtype.is_floating:
        return scale(total, 1 / count)
    return total / count


def gather_strings(
    strings: tf.Tensor,
    gather: Callable[[tf.Tensor], tf.Tensor],
    longest: Callable[[tf.Tensor], tf.Tensor],
) -> tf.Tensor:
    """All-gathers strings as bytes, padded with zeros to the longest of all ranks."""
    lengths = tf.strings.length(strings)
    width = longest(
        tf.cast(tf.reduce_max(tf.concat([[1], tf.reshape(lengths, [-1])], 0)), tf.int64)
    )
    characters = gather(tf.io.decode_raw(strings, tf.uint8, fixed_length=tf.cast(width, tf.int32)))
    lengths = gather(lengths)
    table = tf.constant([bytes([character]) for character in range(256)])
    joined = tf.strings.reduce_join(tf.gather(table, tf.cast(characters, tf.int32)), -1)
    return tf.strings.substr(joined, tf.zeros_like(lengths), lengths)
