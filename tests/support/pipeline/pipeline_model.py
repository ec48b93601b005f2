"""Small models, and helpers that compare their pipelines with plain Keras."""

import keras
import numpy as np
import tensorflow as tf

from tests.support.references import plain_reference
from tests.support.training import dense, Trained
from tfdist._compat.optimizers.learning_rate import velocities

L = keras.layers


def chain(layers=4):
    """Equal layers in a row."""
    hidden = [
        dense(6, seed, activation="tanh", kernel_regularizer="l2") for seed in range(layers - 1)
    ]
    return keras.Sequential([keras.Input((6,)), *hidden, dense(1, 99)])


def branching():
    """Outputs of early layers go to late ones."""
    inputs = keras.Input((6,))
    first = dense(8, 1, activation="tanh", kernel_regularizer="l2")(inputs)
    second = dense(8, 2, activation="tanh")(first)
    third = dense(8, 3, activation="tanh")(L.Add()([first, second]))
    return keras.Model(inputs, dense(1, 4)(L.Concatenate()([third, first, inputs])))


def compiled(model, optimizer=None, **kwargs):
    model.compile(
        optimizer or keras.optimizers.SGD(0.1, momentum=0.9), "mse", metrics=["mae"], **kwargs
    )
    return model


def fit(model, data, **kwargs):
    return model.fit(
        *data, **{"batch_size": 4, "epochs": 2, "shuffle": False, "verbose": 0, **kwargs}
    ).history


def fit_plain(key, build, data, **kwargs):
    """Returns the `Trained` result of `fit` in plain Keras; `build` creates the compiled model."""

    def train():
        model = build()
        return Trained(model, fit(model, data, **kwargs))

    return plain_reference(("unpipelined", key), train)


def reset(model, weights):
    """Makes a pipeline that was trained by SGD as new, without tracing it again."""
    model.model.set_weights(weights)
    for velocity in velocities(model.optimizer):
        velocity.assign(tf.zeros_like(velocity))


def assert_close(first, second, tolerance=1e-5):
    for mine, other in zip(first, second, strict=True):
        np.testing.assert_allclose(mine, other, atol=tolerance)
