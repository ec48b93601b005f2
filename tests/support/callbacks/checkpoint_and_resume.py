"""Training runs that crash and resume from checkpoints."""

import os
import pathlib

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.training import mlp, some_data
from tfdist import HierarchicalStrategy
from tfdist.callbacks import (
    CheckpointAndResume,
)


class Noise(keras.callbacks.Callback):
    """Draws from the global generators, and counts."""

    def __init__(self):
        super().__init__()
        self.drawn = []

    def on_epoch_begin(self, epoch, logs=None):
        self.drawn.append(float(np.random.rand()))

    def get_state(self):
        return {"drawn": self.drawn}

    def set_state(self, state):
        self.drawn = list(state["drawn"])


def sgd():
    return keras.optimizers.SGD(0.1, momentum=0.9)


def model_of(optimizer, strategy=None, dropout=False):
    keras.utils.set_random_seed(1)
    with (strategy or HierarchicalStrategy()).scope():
        model = mlp()
        if dropout:
            model = keras.Sequential([keras.Input((6,)), keras.layers.Dropout(0.3), *model.layers])
        model.compile(optimizer(), "mse")
    return model


def run(folder, epochs, *others, optimizer=sgd, data=None, strategy=None, settings=None, **kwargs):
    """What one start of a script does: a new model, trained from whatever is in the folder.

    The history has only the epochs of this start, and so shows where it has resumed.
    """
    settings = {"restore_history": False} | (settings or {})
    model = model_of(optimizer, strategy, **kwargs)
    x = (
        data()
        if data
        else {"x": some_data()[0], "y": some_data()[1], "batch_size": 12, "shuffle": False}
    )
    history = model.fit(
        **x,
        epochs=epochs,
        verbose=0,
        callbacks=[CheckpointAndResume(folder, **settings), *others],
    )
    return model, history


def assert_same_weights(first, second):
    for mine, other in zip(first.get_weights(), second.get_weights(), strict=True):
        np.testing.assert_array_equal(mine, other)


def shuffled(batch_size=12):
    dataset = tf.data.Dataset.from_tensor_slices(some_data()).shuffle(48, seed=5).batch(batch_size)
    return {"x": dataset, "shuffle": False}


class Stop(keras.callbacks.Callback):
    """Ends a run before a step, as a crash does."""

    def __init__(self, epoch, step):
        super().__init__()
        self.position = (epoch, step)
        self.epoch = 0

    def on_epoch_begin(self, epoch, logs=None):
        self.epoch = epoch

    def on_train_batch_begin(self, batch, logs=None):
        if (self.epoch, batch) == self.position:
            raise InterruptedError

    def get_state(self):
        return {}

    def set_state(self, state):
        pass


def unsaved(**hooks):
    """A `LambdaCallback` that watches or disturbs runs from outside, so no checkpoint holds it."""
    return keras.callbacks.LambdaCallback(**hooks, get_state=dict, set_state=lambda state: None)


def crashed(folder, epochs, positions, make, **kwargs):
    """What the last start of a script does that has crashed before, at these positions."""
    for position in positions:
        with pytest.raises(InterruptedError):
            run(folder, epochs, *make(), Stop(*position), **kwargs)
    return run(folder, epochs, *make(), **kwargs)


def shared_folder(strategy, name):
    """A folder that all ranks know."""
    return pathlib.Path(os.getcwd()) / name
