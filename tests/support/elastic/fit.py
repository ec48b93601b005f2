"""Training runs and callbacks for elastic jobs that lose or gain ranks."""

import os
import signal
import time

import keras
import numpy as np
import pytest
import tensorflow as tf

if keras.__version__ < "3":
    pytest.skip("elastic training needs Keras 3", allow_module_level=True)


class Death(keras.callbacks.Callback):
    """Kills this rank at its training position."""

    def __init__(self, step, phase):
        super().__init__()
        self.step = step
        self.phase = phase
        self.steps = 0

    def check(self, phase):
        if phase == self.phase and self.steps >= self.step:
            os.kill(os.getpid(), signal.SIGKILL)

    def in_graph(self, phase):
        tf.numpy_function(lambda: self.check(phase), [], [])

    def on_train_batch_end(self, batch, logs=None):
        self.steps += 1
        self.check("callback")

    def on_test_batch_end(self, batch, logs=None):
        self.check("evaluate")


def some_rows(count):
    x = np.random.default_rng(0).normal(size=(count, 8)).astype("float32")
    return x, (x.sum(1, keepdims=True) > 0).astype("float32")


class Rates(keras.callbacks.Callback):
    """Changes the rate when epochs and steps begin."""

    def change(self, factor):
        self.model.optimizer.learning_rate = float(self.model.optimizer.learning_rate) * factor

    def on_epoch_begin(self, epoch, logs=None):
        self.change(0.95)

    def on_train_batch_begin(self, batch, logs=None):
        self.change(0.999)


class Slow(keras.callbacks.Callback):
    """Gives others the time to join."""

    def __init__(self, most=3):
        super().__init__()
        self.most = most

    def on_train_batch_end(self, batch, logs=None):
        if self.model.distribute_strategy.size < self.most:
            time.sleep(0.5)


def train_long(callbacks=(), epochs=24):
    """The same data, shuffled, in short epochs, during which others have time to join."""
    keras.utils.set_random_seed(1)
    x, y = some_rows(90)
    model = keras.Sequential(
        [keras.Input((8,)), keras.layers.Dense(4, activation="tanh"), keras.layers.Dense(1)]
    )
    model.compile(keras.optimizers.SGD(0.01, momentum=0.9), "mse", metrics=["mae"])
    history = model.fit(
        x,
        y,
        batch_size=20,
        epochs=epochs,
        validation_data=(x[:30], y[:30]),
        validation_freq=3,
        verbose=0,
        callbacks=[Rates(), *callbacks],
    )
    return [*model.get_weights(), *(np.array(values) for values in history.history.values())]
