"""Packs tensors into one float32 buffer, for an all-reduce that is weighted by samples."""

from concurrent.futures import Future
from typing import NamedTuple

import numpy as np
import tensorflow as tf


class InFlight(NamedTuple):
    """An all-reduce that has been started."""

    total: Future[np.ndarray]  # of what `pack_weighted` returned
    weights: np.ndarray  # of this rank at that time; empty if not needed
    fragment: int = 0


def resolved(total: np.ndarray) -> Future[np.ndarray]:
    """Returns a future that already has its result, such as a total from a checkpoint."""
    future = Future[np.ndarray]()
    future.set_result(total)
    return future


def pack(values: list[tf.Tensor]) -> tf.Tensor:
    """Flattens and concatenates values as float32."""
    return tf.concat(
        [tf.cast(tf.reshape(tf.convert_to_tensor(value), [-1]), tf.float32) for value in values], 0
    )


def pack_weighted(means: list[tf.Tensor], samples: int | tf.Tensor | None) -> tf.Tensor:
    """Packs `means`, multiplied by `samples`, into one vector, and appends `samples`.

    After an all-reduce, dividing by the last element gives the weighted mean. If `samples` is None,
    1 is used.
    """
    weight = tf.ones([1]) if samples is None else tf.cast(tf.reshape(samples, [1]), tf.float32)
    return tf.concat([pack(means) * weight, weight], 0)


def unpack(packed: tf.Tensor, like: list[tf.Tensor]) -> list[tf.Tensor]:
    """Splits a buffer into tensors with the shapes and dtypes of `like`."""
    sizes = [value.shape.num_elements() for value in like]
    packed.set_shape([sum(sizes)])
    return [
        tf.cast(tf.reshape(part, old.shape), old.dtype)
        for part, old in zip(tf.split(packed, sizes), like, strict=True)
    ]
