"""The parts of Keras's training step that a pipeline runs itself."""

from __future__ import annotations

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.models.graph import outputs_like
from tfdist._compat.models.losses import track_loss, without_empty_batch
from tfdist._compat.optimizers.learning_rate import count_variable
from tfdist._compat.variables import first_copy


def loss_of(
    model: keras.Model, outputs: list[tf.Tensor], y: object, sample_weight: object, extra: tf.Tensor
) -> tf.Tensor:
    """Computes the loss of a `PipelineModel`, divided by the number of replicas as in Keras.

    `extra` is the sum of the layers' losses.
    """
    model._extra_losses = [without_empty_batch(extra, outputs[0])]
    try:
        return model.compute_loss(None, y, outputs_like(model.model, outputs), sample_weight)
    finally:
        model._extra_losses = None


def update_metrics(
    model: keras.Model, loss: tf.Tensor, outputs: list[tf.Tensor], y: object, sample_weight: object
) -> None:
    """Updates the metrics with a minibatch."""
    track_loss(model, loss, outputs[0])
    model.compute_metrics(None, y, outputs_like(model.model, outputs), sample_weight)


def step_number(optimizer: keras.optimizers.Optimizer) -> tf.Tensor:
    """Returns an int64 copy of the optimizer's step count."""
    return tf.cast(first_copy(count_variable(optimizer)).read_value() + 0, tf.int64)
