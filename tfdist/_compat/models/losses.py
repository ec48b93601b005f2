"""How Keras combines the losses of a step."""

from __future__ import annotations

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist.attached import Field, Record


class PenaltyInfo(Record):
    """Records whether the penalty of an activity regularizer is a sum over the samples."""

    is_sum = Field[bool](False)


def as_added(loss: tf.Tensor) -> tf.Tensor:
    """Returns what a value of `add_loss` adds to the total: Keras 3 sums a vector first."""
    return tf.reduce_sum(loss) if KERAS_3 else tf.identity(loss)


def is_broadcast(loss: tf.Tensor) -> bool:
    """Returns whether Keras adds all other losses to each entry of this value of `add_loss`."""
    return not KERAS_3 and loss.shape.num_elements() != 1


def without_empty_batch(loss: tf.Tensor, output: tf.Tensor) -> tf.Tensor:
    """Returns the layers' loss, or with Keras 2 zero if the batch is empty.

    Keras 2's `compute_loss` also logs this loss, and a mean over no samples is NaN.
    """
    if KERAS_3:
        return loss
    return tf.where(tf.shape(output)[0] > 0, loss, tf.zeros_like(loss))


def track_loss(model: keras.Model, loss: tf.Tensor, output: tf.Tensor) -> None:
    """Adds the result of `compute_loss` for a batch to the model's loss metric.

    With Keras 2 it does nothing, since `compute_loss` has already logged the loss.
    """
    if not KERAS_3:
        return
    samples = tf.shape(output)[0]
    undivided = loss * tf.cast(tf.distribute.get_strategy().num_replicas_in_sync, loss.dtype)
    model._loss_tracker.update_state(
        tf.where(samples > 0, undivided, tf.zeros_like(undivided)), sample_weight=samples
    )


def loss_tracker(model: keras.Model) -> keras.metrics.Mean | None:
    """Returns the metric that `compile` creates for the total loss; Keras 2 has none."""
    return getattr(model, "_loss_tracker", None) if KERAS_3 else None


def is_scaled_later(reduction: str) -> bool:
    """Returns whether a loss is divided by the number of replicas only after its call."""
    return not KERAS_3 and reduction in ("auto", "sum_over_batch_size")
