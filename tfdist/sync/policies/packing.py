"""Gradients of a rank as one message, which counts by its rows."""

import concurrent.futures
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf

BeginSum = Callable[[np.ndarray], concurrent.futures.Future[np.ndarray]]
"""Begins to sum an array over ranks, in place."""


class Sent(NamedTuple):
    """What is on its way."""

    sums: concurrent.futures.Future[np.ndarray]
    """Of what `pack_by_rows` has made."""
    weights: np.ndarray
    """Those of this rank when it was sent; empty if nobody asks."""
    place: int = 0
    """Which part of the model it is."""


def pack(values: list[Any]) -> Any:
    """All of them, one after the other, as float32."""
    return tf.concat([tf.cast(tf.reshape(tf.convert_to_tensor(value), [-1]), tf.float32) for value in values], 0)


def pack_by_rows(gradients: list[Any], rows: Any) -> Any:
    """Means over rows, times their number, and the number; 1 if it is not known."""
    weight = tf.ones([1]) if rows is None else tf.cast(tf.reshape(rows, [1]), tf.float32)
    return tf.concat([pack(gradients) * weight, weight], 0)


def unpack(packed: Any, like: list[Any]) -> list[Any]:
    """Values of these shapes and dtypes."""
    sizes = [value.shape.num_elements() for value in like]
    packed.set_shape([sum(sizes)])
    return [tf.cast(tf.reshape(part, old.shape), old.dtype) for part, old in zip(tf.split(packed, sizes), like, strict=True)]
