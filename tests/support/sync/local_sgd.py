"""Training runs, a resumption check and fake hosts for local SGD."""

import contextlib
import os
import socket

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.callbacks.snapshot import snapshot
from tests.support.training import assert_equal_on_all_ranks
from tfdist.callbacks import CheckpointAndResume


def some_rows(count=50):
    x = np.random.default_rng(0).normal(size=(count, 6)).astype("float32")
    return x, (x.sum(1, keepdims=True) > 0).astype("float32")


def train(
    strategy=None, optimizer=lambda: keras.optimizers.SGD(0.1), callbacks=(), epochs=3, metrics=()
):
    """The last batch has two samples, so that ranks, or replicas, have other numbers of them; with
    metrics, it is validated too.
    """
    keras.utils.set_random_seed(0)
    with (strategy or tf.distribute.get_strategy()).scope():
        layers = [
            keras.Input((6,)),
            keras.layers.Dense(5, activation="tanh"),
            keras.layers.Dense(1, activation="sigmoid"),
        ]
        model = keras.Sequential(layers)
        model.compile(optimizer(), "binary_crossentropy", metrics=list(metrics))
    x, y = some_rows()
    validation = (x[:20], y[:20]) if metrics else None
    data = {"batch_size": 8, "shuffle": False, "validation_data": validation}
    history = model.fit(x, y, epochs=epochs, verbose=0, callbacks=list(callbacks), **data).history
    return model, [*model.get_weights(), *(np.array(values) for values in history.values())]


def check_run_in_parts(sync, optimizer=lambda: keras.optimizers.Adam(0.01)):
    """A run that resumes from the middle of the second epoch gives the bits of an uninterrupted
    one.
    """

    def run(folder, *others):
        strategy = tfdist.HierarchicalStrategy(sync=sync)
        return train(strategy, optimizer, [CheckpointAndResume(folder, every_steps=3), *others])[0]

    uninterrupted = run("whole", snapshot("whole", "parts", after_steps=7 + 5))
    parts = run("parts")
    for mine, theirs in zip(parts.get_weights(), uninterrupted.get_weights(), strict=True):
        np.testing.assert_array_equal(mine, theirs)
    assert_equal_on_all_ranks(parts.distribute_strategy, parts.get_weights())


@contextlib.contextmanager
def between_hosts(ranks_a_host=1):
    """In here, ranks seem to be on several hosts."""
    rank = int(os.environ.get("OMPI_COMM_WORLD_RANK") or os.environ["HOROVOD_RANK"])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(socket, "gethostname", lambda: f"host{rank // ranks_a_host}")
        patch.setattr("tfdist.comm.reducers.base._WORTH_COMPRESSING_BYTES", 0)
        yield
