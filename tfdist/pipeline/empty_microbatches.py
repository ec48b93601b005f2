"""Keeps an empty micro-batch from the kernels of a stage, many of which fail on one."""

from __future__ import annotations

from collections.abc import Callable

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.model_code import has_user_code
from tfdist.data.dummy_samples import is_numeric
from tfdist.step.replicas import in_replica

OutputsAndLosses = tuple[list[tf.Tensor], list[tf.Tensor]]


def with_dummy_sample(
    stage: keras.Model, inputs: list[tf.Tensor], call: Callable[[list[tf.Tensor]], OutputsAndLosses]
) -> OutputsAndLosses:
    """Calls a stage, replacing empty inputs by a dummy sample of ones.

    The dummy is dropped from the outputs. Inputs that are not empty are not copied.

    The dummy's gradient is zero, and so is the weight of the layers' losses.
    """
    if not in_replica() or not _accepts_dummy(stage, inputs):
        return call(inputs)
    counts = [tf.shape(tensor)[0] for tensor in inputs]
    outputs, losses = call(
        [_pad(tensor, count) for tensor, count in zip(inputs, counts, strict=True)]
    )
    kept = tf.minimum(counts[0], 1)
    return [_unpad(output, kept) for output in outputs], losses


def _accepts_dummy(stage: keras.Model, inputs: list[tf.Tensor]) -> bool:
    """Returns whether a stage can safely run on a dummy sample.

    The batch axis and valid inputs of a user's layer are unknown, and synchronized statistics would
    count the dummy.
    """
    if has_user_code(stage) or not inputs or not is_numeric(inputs):
        return False
    for layer in stage._flatten_layers():
        if getattr(layer, "synchronized", False) or (
            isinstance(layer, keras.layers.Embedding) and layer.input_dim == 1
        ):
            return False
        # The dummy sample's value, 1, may be out of range for these layers.
        if isinstance(layer, keras.layers.IntegerLookup | keras.layers.CategoryEncoding):
            return False
    return all(tensor.shape.rank and tensor.shape[0] is None for tensor in inputs)


def _pad(tensor: tf.Tensor, count: tf.Tensor) -> tf.Tensor:
    paddings = tf.maximum(1 - count, 0) * tf.constant([[0, 1]] + [[0, 0]] * (tensor.shape.rank - 1))
    return tf.ensure_shape(
        tf.pad(tensor, paddings, constant_values=tf.ones([], tensor.dtype)), tensor.shape
    )


def _unpad(tensor: tf.Tensor, kept: tf.Tensor) -> tf.Tensor:
    others = tensor.shape.rank - 1
    return tf.ensure_shape(
        tf.slice(tensor, [0] + [0] * others, [kept * tf.shape(tensor)[0]] + [-1] * others),
        tensor.shape,
    )
