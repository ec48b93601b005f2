"""Custom metrics with various update rules."""

import keras
import tensorflow as tf

from tests.support.steps import errors, KERAS_3


class Tracking(keras.metrics.Metric):
    """One number, which `rule` updates from its old value and a batch."""

    def __init__(self, name, rule, dtype="float32", is_plain=False):
        super().__init__(name=name)
        self.rule = rule
        plain = lambda: tf.Variable(0, dtype=dtype, trainable=False)  # noqa: E731
        self.state = (
            plain()
            if is_plain
            else self.add_weight(name="state", shape=(), initializer="zeros", dtype=dtype)
        )

    def update_state(self, y_true, y_pred, sample_weight=None):
        self.state.assign(self.rule(tf.convert_to_tensor(self.state), y_true, y_pred))

    def result(self):
        return tf.cast(self.state, tf.float32) + 0

    def reset_state(self):
        self.state.assign(tf.zeros_like(self.state))


def worst(y, p):
    return tf.reduce_max(errors(y, p))


def centered(y, p):
    return tf.reduce_sum(y * (p - tf.reduce_mean(p, 0)), 1)


METRICS = {
    "added": lambda: Tracking("added", lambda old, y, p: old + tf.reduce_sum(errors(y, p))),
    "counted": lambda: Tracking("counted", lambda old, y, p: old + tf.shape(y)[0], "int32"),
    "plain": lambda: Tracking(
        "plain", lambda old, y, p: old + tf.reduce_sum(errors(y, p)), is_plain=True
    ),
    "plain_count": lambda: Tracking(
        "plain_count", lambda old, y, p: old + tf.shape(y)[0], "int32", is_plain=True
    ),
    "maximum": lambda: Tracking("maximum", lambda old, y, p: tf.maximum(old, worst(y, p))),
    "last": lambda: Tracking("last", lambda old, y, p: tf.reduce_sum(errors(y, p))),
    "sum_of_means": lambda: Tracking(
        "sum_of_means", lambda old, y, p: old + tf.reduce_mean(errors(y, p))
    ),
    "batches": lambda: Tracking("batches", lambda old, y, p: old + 1, "int32"),
    "per_sample": lambda: errors,
    "worst": lambda: worst,
    "centered": lambda: centered,
    "cosine": lambda: keras.metrics.CosineSimilarity(axis=0),
    "loss_object": lambda: keras.losses.MeanAbsoluteError(),
}


if KERAS_3:
    METRICS["pearson"] = lambda: keras.metrics.PearsonCorrelation(axis=0)
