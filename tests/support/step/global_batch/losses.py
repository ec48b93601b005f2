"""Losses that combine samples, and the `Towers` layer."""

import keras
import tensorflow as tf

from tests.support.steps import (
    errors,
)


def contrastive(y, p, layer):
    return tf.reduce_mean(tf.reduce_logsumexp(tf.matmul(p, y, transpose_b=True), 1))


def mixed_in_a_branch(y, p, layer):
    return tf.cond(
        layer.bias[0] < 9, lambda: tf.reduce_mean(errors(y, p)) + tf.reduce_sum(p), lambda: 0.0
    )


class Towers(keras.layers.Layer):
    def call(self, x):
        return tf.matmul(tf.nn.softmax(tf.matmul(x, x, transpose_b=True)), x)
