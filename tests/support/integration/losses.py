"""Custom losses, with labels and sample weights for them."""

import keras
import numpy as np
import tensorflow as tf

KERAS_3 = not keras.__version__.startswith("2.")
SAMPLES, BATCH = 25, 8  # the last batch has 1 sample, which leaves some shards empty
RNG = np.random.default_rng(0)
CLASSES = np.where(np.arange(SAMPLES) < 9, 2, RNG.integers(0, 3, SAMPLES))
ONE_HOT = np.eye(3, dtype="float32")[CLASSES]
WEIGHTS = RNG.uniform(size=SAMPLES).astype("float32")


def mean(y, p):
    return tf.reduce_mean((y - p) ** 2)


def total(y, p):
    return 0.1 * tf.reduce_sum((y - p) ** 2)


def dice(y, p):
    p = tf.nn.softmax(p)
    return 1 - 2 * tf.reduce_sum(y * p) / (tf.reduce_sum(y) + tf.reduce_sum(p))


def neighbours(y, p):
    """A per-sample value that depends on all samples and their order: 0 and 1 are a pair, 2 and 3,
    and so on.
    """
    unit = tf.math.l2_normalize(p, 1)
    count = tf.shape(p)[0]
    likeness = 3 * tf.matmul(unit, unit, transpose_b=True) - 1e9 * tf.eye(count)
    other = tf.minimum(tf.bitwise.bitwise_xor(tf.range(count), 1), count - 1)
    return tf.nn.sparse_softmax_cross_entropy_with_logits(other, likeness)


class Absolute(keras.losses.Loss):
    def call(self, y, p):
        return tf.reduce_mean(tf.abs(y - p))


class Pairs(keras.losses.Loss):
    """Overrides `__call__`, as some scripts do."""

    def __call__(self, y, p, sample_weight=None):
        return tf.reduce_mean(neighbours(y, p))


def ignoring(**kwargs):
    return keras.losses.SparseCategoricalCrossentropy(from_logits=True, ignore_class=2, **kwargs)


# A loss, labels and weights of samples.
LOSSES = {
    "per sample": lambda: ("mse", ONE_HOT, None),
    "weights of samples": lambda: ("mse", ONE_HOT, WEIGHTS),
    "a sum of samples": lambda: (keras.losses.MeanSquaredError(reduction="sum"), ONE_HOT, WEIGHTS),
    "one number, a mean": lambda: (mean, ONE_HOT, None),
    "one number, weighted": lambda: (mean, ONE_HOT, WEIGHTS),
    "one number, a sum": lambda: (total, ONE_HOT, None),
    "one number, neither": lambda: (dice, ONE_HOT, None),
    "one number of a class": lambda: (Absolute(), ONE_HOT, None),
    "samples that are compared by a class": lambda: (Pairs(), ONE_HOT, None),
    "samples that are compared": lambda: (neighbours, ONE_HOT, None),
    "ignored labels": lambda: (ignoring(), CLASSES, None),
    "ignored labels, a sum": lambda: (ignoring(reduction="sum"), CLASSES, None),
    "ignored labels, weighted": lambda: (ignoring(), CLASSES, WEIGHTS),
}


if KERAS_3:
    LOSSES |= {
        "Dice": lambda: (keras.losses.Dice(), ONE_HOT, None),
        "Dice by class": lambda: (keras.losses.Dice(axis=0), ONE_HOT, None),
        "Circle": lambda: (keras.losses.Circle(gamma=2.0), CLASSES, None),
        "Tversky": lambda: (keras.losses.Tversky(), ONE_HOT, None),
        "a weighted mean": lambda: (
            keras.losses.MeanSquaredError(reduction="mean_with_sample_weight"),
            ONE_HOT,
            WEIGHTS,
        ),
    }
