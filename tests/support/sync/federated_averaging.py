"""Client data, a linear model and a NumPy reference for federated averaging."""

import itertools

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.sync.local_sgd import some_rows
from tfdist.plans.clients import sample_clients

BATCH = 4
RATE = 0.05
ENDS = [0, 6, 10, 21, 25, 40]
"""Where the samples of each of five clients begin and end."""
of_keras_3 = pytest.mark.skipif(
    keras.__version__ < "3", reason="Keras 2 takes simulated clients only"
)


def clients():
    x, y = some_rows(40)
    return [(x[begin:end], y[begin:end]) for begin, end in itertools.pairwise(ENDS)]


def datasets():
    return [tf.data.Dataset.from_tensor_slices(rows).batch(BATCH) for rows in clients()]


def linear_model(strategy, optimizer=None):
    with strategy.scope():
        model = keras.Sequential(
            [keras.Input((6,)), keras.layers.Dense(1, use_bias=False, kernel_initializer="ones")]
        )
        model.compile(optimizer or keras.optimizers.SGD(RATE, momentum=0.9), "mse")
    return model


def rule(sync, rounds, data):
    """The rule in NumPy, for a mean squared error without a bias; clients use momentum, as does the
    server.
    """
    kernel = np.ones((6, 1))
    velocity = np.zeros((6, 1))
    for number in range(rounds):
        chosen = [
            data[client] for client in sample_clients(len(data), sync.fraction, sync.seed, number)
        ]
        change = sum(len(x) * (kernel - _train(kernel, x, y, sync)) for x, y in chosen) / sum(
            len(x) for x, _ in chosen
        )
        velocity = 0.5 * velocity + change
        kernel = kernel - velocity
    return kernel


def _train(kernel, x, y, sync):
    own = kernel
    velocity = 0
    for _ in range(sync.local_epochs):
        for begin in range(0, len(x), BATCH):
            inputs = x[begin : begin + BATCH]
            targets = y[begin : begin + BATCH]
            gradient = 2 * inputs.T @ (inputs @ own - targets) / len(inputs) + sync.proximal * (
                own - kernel
            )
            velocity = 0.9 * velocity - RATE * gradient
            own = own + velocity
    return own


def averaging(rate=0.01, **settings):
    return keras.optimizers.SGD(rate, momentum=0.9, use_ema=True, ema_momentum=0.6, **settings)
