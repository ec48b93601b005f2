"""Sharding and the first broadcast hold no more than they must.

`benchmarks/memory.py` measures what that saves.
"""

import contextlib

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.training import optimizer_state
from tfdist import HierarchicalStrategy
from tfdist._compat.keras_version import KERAS_3, keras_module
from tfdist._compat.optimizers.slots import slots_of
from tfdist._compat.variables import copies, first_copy, read_copy
from tfdist.integration.saving import gathered_optimizer_state
from tfdist.plans import owners
from tfdist.state import chunks

X = np.random.default_rng(0).normal(size=(12, 301)).astype("float32")


def address(variable):
    return np.asarray(memoryview(read_copy(first_copy(variable)))).ctypes.data


def create():
    """Its first kernel is split by rows, and the second has one owner."""
    keras.utils.set_random_seed(1)
    model = keras.Sequential(
        [keras.Input((301,)), keras.layers.Dense(131, "tanh"), keras.layers.Dense(129)]
    )
    model.compile(keras.optimizers.Adam(0.01, epsilon=1e-3), "mse")
    model.optimizer.build(model.trainable_variables)
    return model


def state_of(model):
    return [
        *model.get_weights(),
        *optimizer_state(model.optimizer),
    ]


def fit(model, *callbacks):
    model.fit(X, X[:, :129], batch_size=6, shuffle=False, verbose=0, callbacks=list(callbacks))
    return state_of(model)


def assert_close(actual, expected):
    for mine, theirs in zip(actual, expected, strict=True):
        np.testing.assert_allclose(mine, theirs, atol=1e-5)


class Saver(keras.callbacks.Callback):
    def on_epoch_end(self, epoch, logs=None):
        rank = self.model.distribute_strategy.rank
        slots = [slot for slot, _ in slots_of(self.model.optimizer)]
        self.model.save(f"{rank}.keras")
        self.model.save_weights(f"{rank}.weights.h5" if KERAS_3 else f"{rank}.ckpt")
        held = [first_copy(slot).numpy().size for slot in slots]
        with contextlib.suppress(BlockingIOError), gathered_optimizer_state(self.model):
            for slot in slots if rank else ():  # rank 0 fails at once, and still serves the others
                assert slot.numpy().shape == slot.shape
            assert [first_copy(slot).numpy().size for slot in slots] == held
            raise BlockingIOError


@pytest.mark.slow(except_for=["mpi-2x2"])
@on_ranks(Layout(2, 2, "mpi"), Layout(3, 1, "tensorflow"))
def test_large_variables_travel_in_chunks():
    first, second = plain_reference(
        "two fits in chunks", lambda: [fit(model := create()), fit(model)]
    )
    strategy = HierarchicalStrategy(shard_optimizer=True, fusion_bytes=2**15)
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(chunks, "CHUNK_BYTES", 2**15)
        monkeypatch.setattr(owners, "_MIN_CHUNK_BYTES", 1)
        check_broadcast(strategy)
        with strategy.scope():
            model = create()
        strategy.broadcast(model)
        # One for each shape.
        assert (
            len({address(slot) for slot, _ in slots_of(model.optimizer) if slot.shape.rank == 2})
            == 2
        )
        assert_close(fit(model, Saver()), first)
        assert_close(state_of(keras.saving.load_model(f"{strategy.rank}.keras")), first)
        assert_close(fit(model), second)
        if strategy.is_chief:  # the owners must get the state that it alone has loaded
            model.load_weights("0.weights.h5" if KERAS_3 else "0.ckpt")
        assert_close(fit(model), second)
    assert not (KERAS_3 and keras_module("src.saving.saving_lib").is_memory_sufficient(model))


def check_broadcast(strategy):
    for shape, dtype in (((301, 67), tf.float32), ((2, 3, 20_001), tf.bfloat16)):
        values = np.random.default_rng(0).integers(99, size=shape)
        start = tf.cast(values + strategy.rank, dtype)
        with strategy.scope():
            variable = tf.Variable(start)
        strategy.extended.runner.initial_values.broadcast_new()
        # Which shared the variable's buffer.
        np.testing.assert_array_equal(tf.cast(start, tf.int64), values + strategy.rank)
        first_copy(variable)[1].assign(start[1])  # enables copy-on-read
        before = np.asarray(
            memoryview(tf.bitcast(chunks.view_of(first_copy(variable)), tf.uint8))
        ).ctypes.data
        strategy.extended.runner.initial_values.broadcast([variable])
        assert dtype != tf.float32 or address(variable) == before
        for copy in copies(variable):
            np.testing.assert_array_equal(tf.cast(copy, tf.int64), values)
