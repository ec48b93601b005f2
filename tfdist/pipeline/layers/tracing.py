"""Traces forward passes to learn what the symbolic graph does not tell."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist.comm.process_group import group_of


def spec_of(tensor: keras.KerasTensor | tf.Tensor) -> tf.TensorSpec:
    """Returns the spec of a tensor, for any batch size."""
    return tf.TensorSpec(
        [None, *tensor.shape[1:]] if len(tensor.shape) else [], tf.as_dtype(tensor.dtype)
    )


def trace(forward: Callable[..., None], inputs: Sequence[keras.KerasTensor]) -> None:
    """Calls a function in a graph that is never run.

    It is called in replica context, since layers may update variables or all-reduce.
    """
    strategy = tf.distribute.get_strategy()
    with tf.distribute.ReplicaContext(strategy, group_of(strategy).world.first_replica):
        tf.compat.v1.wrap_function(forward, list(map(spec_of, inputs)))
