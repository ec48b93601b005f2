"""What is done to single gradients, dense or slices, and to other values of replicas."""

from collections.abc import Callable
from typing import Any, TypeAlias

import tensorflow as tf

Gradient: TypeAlias = tf.Tensor | tf.IndexedSlices
Copies: TypeAlias = list[Gradient]
"""One value on each device of this rank."""


def scale(value: Any, factor: Any) -> Any:
    """Multiplies a tensor, or slices, in its own dtype; 0 times what is no number is 0."""
    if isinstance(value, tf.IndexedSlices):
        return tf.IndexedSlices(scale(value.values, factor), value.indices, value.dense_shape)
    if not value.dtype.is_floating:
        return tf.cast(tf.cast(value, tf.float64) * tf.cast(factor, tf.float64), value.dtype)
    return tf.math.multiply_no_nan(value, tf.cast(factor, value.dtype))


def merge_duplicates(value: Any) -> Any:
    """Sums the slices of each row, so that a row occurs once: Keras 3's Adam would square and add them one by one."""
    if not isinstance(value, tf.IndexedSlices):
        return value
    indices, positions = tf.unique(value.indices)
    rows = tf.math.unsorted_segment_sum(value.values, positions, tf.size(indices))
    return tf.IndexedSlices(rows, indices, value.dense_shape)


def check_numbers(value: Any) -> None:
    """Refuses to sum what is no number."""
    dtype = getattr(value.values[0] if isinstance(value, tf.distribute.DistributedValues) else value, "dtype", None)
    if dtype in (tf.bool, tf.string):
        raise TypeError(
            "Replicas can sum numbers, and take their mean: cast truth values to integers to count them, and use `gather` for "
            f"strings. Received: a value of dtype {dtype.name}."
        )


def mean(total: Any, count: int) -> Any:
    """What a sum is divided by how many were summed; of integers a float, as TensorFlow has it on one process."""
    return scale(total, 1 / count) if isinstance(total, tf.IndexedSlices) or total.dtype.is_floating else total / count


def gather_strings(strings: Any, gather: Callable[[Any], Any], longest: Callable[[Any], Any]) -> Any:
    """The strings of all ranks, sent as bytes, each filled up with zeros to the length of the longest of all ranks."""
    lengths = tf.strings.length(strings)
    width = longest(tf.cast(tf.reduce_max(tf.concat([[1], tf.reshape(lengths, [-1])], 0)), tf.int64))
    characters = gather(tf.io.decode_raw(strings, tf.uint8, fixed_length=tf.cast(width, tf.int32)))
    lengths = gather(lengths)
    table = tf.constant([bytes([character]) for character in range(256)])
    joined = tf.strings.reduce_join(tf.gather(table, tf.cast(characters, tf.int32)), -1)
    return tf.strings.substr(joined, tf.zeros_like(lengths), lengths)
