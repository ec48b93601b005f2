"""The trainings that are stored for each checkpoint format since 5, on two ranks.

A case that has been stored must not change: add another.
"""

import functools

import keras
import numpy as np
import tensorflow as tf

import tfdist
from tests.compat import cases

INCREMENTAL = {"linked": False, "shared": True}
ROWS = 2**16  # enough for frozen files


class Table(keras.layers.Layer):
    def build(self, shape):
        self.table = self.add_weight(
            name="table", shape=(ROWS, shape[-1]), initializer="zeros", trainable=False
        )

    def call(self, x):
        return x + self.table[-1]


def train(name, strategy, folder, *, resumes):
    """Trains two epochs, or resumes for a third. DGC's residuals give each rank a shard."""
    with strategy.scope():
        layer = Table(name="table")
        model = cases.compiled(cases.network(layer), cases.dgc())
    if not resumes:  # a resumed run has these values only from the checkpoint
        layer.table.assign(np.tile(cases.wave((1, 6), 0), (ROWS, 1)))
    checkpoints = tfdist.callbacks.CheckpointAndResume(
        folder, incremental=INCREMENTAL[name], restore_history=False
    )
    history = model.fit(
        cases.dataset(), epochs=2 + resumes, shuffle=False, verbose=0, callbacks=[checkpoints]
    )
    weights = [float(value) for weight in model.trainable_weights for value in np.ravel(weight)]
    return {"epochs": history.epoch, "weights": weights, "table": layer.table.numpy()[-1].tolist()}


class Annealing(keras.callbacks.Callback):
    """Changes a weight of the loss and attributes of its own, and stops within an epoch."""

    def __init__(self, weight, stop_at):
        super().__init__()
        self.weight = weight
        self.stop_at = stop_at
        self.steps = 0
        self.sums = np.zeros(2)

    def on_train_batch_end(self, batch, logs=None):
        self.steps += 1
        self.sums += (1, batch)
        self.weight().assign_add(0.125)
        self.model.stop_training = self.steps == self.stop_at


def train_with_outside_state(strategy, folder, *, resumes):
    """Since format 6. Trains six steps, or resumes for the rest of three epochs."""
    with strategy.scope():
        weight = tf.Variable(1.0, trainable=False)
        model = cases.network()
        model.compile(cases.sgd(), lambda y, p: weight * tf.reduce_mean((y - p) ** 2, -1))
    annealing = Annealing(lambda: weight, None if resumes else 6)
    checkpoints = tfdist.callbacks.CheckpointAndResume(folder, restore_history=False)
    history = model.fit(
        cases.dataset(), epochs=3, shuffle=False, verbose=0, callbacks=[checkpoints, annealing]
    )
    return {
        "epochs": history.epoch,
        "weights": [float(value) for one in model.get_weights() for value in one.ravel()],
        "state": [float(weight.numpy()), annealing.steps, *annealing.sums.tolist()],
    }


def trainings(format_number):
    """Returns the functions of a format's cases, by name."""
    by_name = {name: functools.partial(train, name) for name in INCREMENTAL}
    return by_name | ({"outside": train_with_outside_state} if format_number >= 6 else {})
