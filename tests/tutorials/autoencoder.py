"""Losses that layers add, a model saved and loaded (keras.io, "Variational AutoEncoder";
tensorflow.org, "Save and load").
"""

import os

import keras
import numpy as np


class Divergence(keras.layers.Layer):
    """Adds the distance of a batch of Gaussians from the normal one.

    The noise comes with the data.
    """

    def call(self, inputs):
        mean, log_variance, noise = inputs
        exp, square, sum_of_rows, mean_of_batch = _operations()
        self.add_loss(
            mean_of_batch(
                sum_of_rows(0.05 * (exp(log_variance) + square(mean) - 1.0 - log_variance), -1)
            )
        )
        return mean + exp(0.5 * log_variance) * noise


def _operations():
    import tensorflow as tf

    return tf.exp, tf.square, tf.reduce_sum, tf.reduce_mean


def train(strategy):
    rng = np.random.default_rng(11)
    x = rng.normal(size=(40, 8)).astype("float32")
    noise = rng.normal(size=(40, 2)).astype("float32")

    def dense(units, seed, **kwargs):
        return keras.layers.Dense(
            units, kernel_initializer=keras.initializers.GlorotUniform(seed), **kwargs
        )

    with strategy.scope():
        images = keras.Input((8,))
        seeds = keras.Input((2,))
        hidden = dense(6, 1, activation="relu")(images)
        code = Divergence()([dense(2, 2)(hidden), dense(2, 3)(hidden), seeds])
        model = keras.Model([images, seeds], dense(8, 5)(dense(6, 4, activation="relu")(code)))
        model.compile(keras.optimizers.Adam(0.02), "mse")
    first = model.fit([x, noise], x, batch_size=12, epochs=2, shuffle=False, verbose=0).history[
        "loss"
    ]
    path = os.path.join(os.getcwd(), "autoencoder.keras")
    model.save(path)
    with strategy.scope():
        loaded = keras.models.load_model(path, custom_objects={"Divergence": Divergence})
    second = loaded.fit([x, noise], x, batch_size=12, epochs=2, shuffle=False, verbose=0).history[
        "loss"
    ]
    return [first, second, loaded.get_weights()]
