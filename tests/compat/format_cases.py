"""The trainings that are stored for each checkpoint format since 5, on two ranks.

A case that has been stored must not change: add another.
"""

import keras
import numpy as np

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
    checkpoints = tfdist.callbacks.CheckpointAndResume(folder, incremental=INCREMENTAL[name])
    history = model.fit(
        cases.dataset(), epochs=2 + resumes, shuffle=False, verbose=0, callbacks=[checkpoints]
    )
    weights = [float(value) for weight in model.trainable_weights for value in np.ravel(weight)]
    return {"epochs": history.epoch, "weights": weights, "table": layer.table.numpy()[-1].tolist()}
