"""An elastic job in which one worker joins and another is killed."""

import os
import pathlib
import signal
import time
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout
from tests.support.rank import this_rank
from tfdist._compat.older_keras import last_step
from tfdist.cluster.launch import JOINING
from tfdist.comm.backends import control_plane

if keras.__version__ < "3":
    pytest.skip("elastic training needs Keras 3", allow_module_level=True)

JOB = Layout(2, 1, "tensorflow", lost=(1,), most=3)
BATCH = 22
STEPS = 5
EPOCHS = 4
WIDTH = 72
X, Y = np.random.default_rng(0).normal(size=(2, BATCH * STEPS - 4, WIDTH)).astype("float32")


class Churn(keras.callbacks.Callback):
    """A worker joins after the first execution of epoch 1, and rank 1 is killed at the second step
    of epoch 2.
    """

    def __init__(self):
        super().__init__()
        self.coordinator = tf.distribute.get_strategy()._coordinator
        self.sizes = []
        self.epoch = 0

    def get_state(self):
        return {}

    def set_state(self, state):
        pass

    def on_train_begin(self, logs=None):
        while JOINING in os.environ and not pathlib.Path("join").exists():
            time.sleep(0.05)

    def on_epoch_begin(self, epoch, logs=None):
        self.epoch = epoch

    def on_train_batch_begin(self, batch, logs=None):
        if (self.epoch, batch, this_rank()) == (2, 0, 1):
            calls = iter(
                [self.coordinator.barrier, lambda *_: os.kill(os.getpid(), signal.SIGKILL)]
            )
            self.coordinator.barrier = lambda *arguments: next(calls)(*arguments)

    def on_train_batch_end(self, batch, logs=None):
        self.sizes.append(self.model.distribute_strategy.size)
        step = last_step(batch, self.model)
        while (self.epoch, step) == (1, 1) and not self.coordinator.has_join_requests:
            pathlib.Path("join").touch()
            time.sleep(0.05)
            self.coordinator.barrier("wait for a worker")

    def on_train_end(self, logs=None):
        assert max(self.sizes) == self.sizes[-1] + 1


def distribute(most=3, per_host=1, **options):
    if this_rank() >= most:  # the replacement of the killed rank
        time.sleep(60)
    # Only the topology gets these names: MPI ranks would connect to what `socket.gethostname`
    # returns.
    control_plane.socket = mock.Mock(gethostname=lambda: f"host{this_rank() // per_host}")
    return tfdist.distribute(**options)


def fit(model, *data, **arguments):
    history = model.fit(*data, epochs=EPOCHS, shuffle=False, verbose=0, **arguments).history
    return [*model.get_weights(), *(np.array(history[name]) for name in sorted(history))]


def assert_close(actual, expected, atol=1e-5):
    for mine, theirs in zip(actual, expected, strict=True):
        np.testing.assert_allclose(mine, theirs, atol=atol)


class Rows(keras.utils.PyDataset):
    def __len__(self):
        return STEPS

    def __getitem__(self, index):
        return self.rows(index, 0, self.num_rows(index))

    def num_rows(self, index):
        return min(BATCH, len(X) - index * BATCH)

    def rows(self, index, start, stop):
        self.sizes = [*getattr(self, "sizes", []), stop - start]
        return (X[index * BATCH :][start:stop, 0] > 0).astype("int32"), Y[index * BATCH :][
            start:stop
        ]


def train_on_rows(rows, callbacks=(), jit=False):
    keras.utils.set_random_seed(0)
    model = keras.Sequential(
        [
            keras.Input((), dtype="int32"),
            keras.layers.Embedding(2, WIDTH, "he_normal"),
            keras.layers.Dense(WIDTH),
        ]
    )
    model.compile(
        keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD(0.5)),
        "mse",
        steps_per_execution=2,
        jit_compile=jit,
    )
    return fit(model, rows, callbacks=list(callbacks))
