"""Sharding with compression.

The loss is linear, so the gradient is constant, and an error that is not fed back adds up.
"""

import socket
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.comm.reducers.subgroup import bytes_between_hosts
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.rank import this_rank
from tests.support.training import assert_equal_on_all_ranks, dense, init
from tfdist._compat.keras_version import KERAS_3
from tfdist._compat.variables import unwrap
from tfdist.errors import IncompatibleFeaturesError
from tfdist.plans import shards
from tfdist.state.placement import placement_of

STEPS = 16
SAMPLES = 7
ROWS = 67
WIDTH = 129
MODEL_BYTES = 4 * (ROWS + 1) * WIDTH * 4
# Keras 2's optimizers all-reduce their gradients, also when they are sharded.
PASSES = 1 if KERAS_3 else 2
_random = np.random.default_rng(0)
X = _random.normal(size=(SAMPLES, ROWS)).astype("float32")
# Of PowerSGD's rank.
Y = (_random.normal(size=(SAMPLES, 2)) @ _random.normal(size=(2, 4 * WIDTH))).astype("float32")
# Relative to the largest gradient.
ERRORS = {"fp16": STEPS * 2**-10, "bf16": STEPS * 2**-7, "int8": 1.5 / 126, "powersgd": 1e-3}


class Tables(keras.layers.Layer):
    """One table has a sparse gradient, and the other a dense one."""

    def build(self, shape):
        self.looked_up, self.multiplied = (
            keras.layers.Embedding(ROWS, WIDTH, init(seed)) for seed in (5, 6)
        )
        for table in (self.looked_up, self.multiplied):
            table(tf.zeros([1], tf.int32))

    def call(self, x):
        return tf.concat(
            [self.looked_up(tf.argmax(x, 1)), tf.matmul(x, self.multiplied.embeddings)], 1
        )


def build(tables):
    x = keras.Input((ROWS,))
    layers = [
        dense(WIDTH, 1),
        dense(WIDTH, 2),
        *([Tables()] if tables else [dense(WIDTH, 3), dense(WIDTH, 4)]),
    ]
    return keras.Model(x, keras.layers.Concatenate()([layer(x) for layer in layers]))


def linear(y, predicted):
    return tf.reduce_mean(y * predicted, 1)


def on_hosts(hosts, compression, **options):
    with mock.patch.object(socket, "gethostname", return_value=hosts[this_rank()]):
        return tfdist.HierarchicalStrategy(compression=compression, fusion_bytes=2**15, **options)


def fit(strategy, callbacks, *, epochs=1, tables=False, scales=False, xla=False):
    with strategy.scope(), mock.patch.object(shards, "MIN_TABLE_BYTES", 0):
        model = build(tables)
        optimizer = keras.optimizers.SGD(1.0)
        if scales:
            optimizer = tfdist.mixed_precision.LossScaleOptimizer(
                optimizer, initial_scale=1.0, dynamic_growth_steps=1
            )
        model.compile(optimizer, linear, jit_compile=xla and bool(KERAS_3))
    model.fit(
        np.tile(X, (STEPS, 1)), np.tile(Y, (STEPS, 1)), SAMPLES, epochs, 0, callbacks, shuffle=False
    )
    return model


def check(hosts, compression, options, *, sent=None, **training):
    """`sent` is what all ranks send between hosts in a step, in units of the model's size."""
    strategy = on_hosts(hosts, compression, **options)
    plain = build(training.get("tables"))
    counts = []
    with bytes_between_hosts(hosts) as sizes:
        count = keras.callbacks.LambdaCallback(
            on_train_batch_begin=lambda *_, **__: counts.append(sum(sizes))
        )
        model = fit(strategy, [count], **training)
    with tf.GradientTape() as tape:
        loss = tf.reduce_mean(linear(Y, plain(X)))
    gradients = [
        tf.convert_to_tensor(gradient).numpy() for gradient in tape.gradient(loss, plain.weights)
    ]
    weights = model.get_weights()
    errors = [
        np.abs(old - STEPS * g - new).max()
        for old, g, new in zip(plain.get_weights(), gradients, weights, strict=True)
    ]
    error = max(errors) / max(np.abs(gradient).max() for gradient in gradients)
    assert (compression != "powersgd") * 1e-3 < error < ERRORS[compression], error
    assert_equal_on_all_ranks(strategy, weights)
    if sent is not None:
        total = strategy.extended.group.all_gather_stacked(np.array(counts[-1] - counts[2])).sum()
        assert total / (STEPS - 3) / MODEL_BYTES == pytest.approx(sent, rel=0.1, abs=0.03), total
    return model


def check_resume(hosts, compression, options):
    strategy = on_hosts(hosts, compression, **options)
    folder = f"{compression}{next(iter(options))}"
    model = fit(strategy, [tfdist.callbacks.CheckpointAndResume(folder)])
    model.fit(np.tile(X, (STEPS, 1)), np.tile(Y, (STEPS, 1)), SAMPLES, verbose=0, shuffle=False)
    resumed = fit(strategy, [tfdist.callbacks.CheckpointAndResume(folder)], epochs=2)
    np.testing.assert_equal(resumed.get_weights(), model.get_weights())


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow"))
def test_gradients_are_compressed_and_weights_are_not():
    check("ab", "int8", {"shard_optimizer": True}, sent=PASSES / 4 + 1)
    check("ab", "int8", {"shard_weights": True}, sent=1 / 4 + 1, scales=True)
    with refused(IncompatibleFeaturesError, weight_sharding=True, power_sgd=...):
        on_hosts("ab", "powersgd", shard_weights=True)


@pytest.mark.slow
@on_ranks(Layout(4, 1, "tensorflow"))
def test_hosts_with_several_ranks():
    # The ring of the weights crosses twice.
    check("aabb", "fp16", {"shard_optimizer": True}, sent=PASSES / 2 + 3 / 2)
    check("abab", "int8", {"shard_optimizer": "hosts"}, sent=2 / 4)
    # Factors and biases.
    check("aabb", "powersgd", {"shard_optimizer": "hosts", "algorithm": "ring"}, sent=3 * 0.064)


@pytest.mark.slow
@on_ranks(Layout(4, 1, "tensorflow"))
def test_sharded_weights_on_hosts_with_several_ranks():
    check("aabb", "bf16", {"shard_weights": True}, sent=1 / 2 + 3 / 2)
    check("aabb", "int8", {"shard_weights": "hosts"}, sent=2 / 4, scales=True)


@pytest.mark.slow
@on_ranks(Layout(3, 1, "mpi"))
def test_sharded_tables():
    for compression in ("int8", "powersgd"):
        model = check("abb", compression, {"shard_optimizer": True}, tables=True)
        assert sum(placement_of(unwrap(weight)).is_sharded for weight in model.weights) == 2


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_several_devices():
    check("ab", "int8", {"shard_optimizer": True}, xla=True)
    check("ab", "int8", {"shard_optimizer": True}, scales=True)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_xla():
    check("ab", "int8", {"shard_weights": True}, xla=True, scales=True)
    check("ab", "powersgd", {"shard_optimizer": True}, xla=True)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_residuals_are_resumed():
    for name in ("shard_optimizer", "shard_weights"):
        check_resume("ab", "int8", {name: True})


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 all-reduces gradients")
@on_ranks(Layout(2, 1, "mpi"))
def test_residuals_have_the_layout_of_stored_checkpoints():
    def residuals(strategy, optimizer):
        with strategy.scope():
            layer = keras.layers.Dense(4 * WIDTH, use_bias=False)
            model = keras.Sequential([keras.Input((ROWS,)), layer])
            model.compile(optimizer(), linear, jit_compile=False)
        model.fit(X, Y, SAMPLES, verbose=0)
        state = strategy.extended.runner.compression_state.of_model(model)
        return {name: kept.value for name, kept in state.variables.items() if kept.is_residual}

    strategy = on_hosts("ab", "int8", shard_optimizer=True)
    (name,) = residuals(strategy, keras.optimizers.Adam)
    assert "/owned 0/" in name

    # Lamb's kernel has one owner, and the other shard is padding.
    (residual,) = residuals(strategy, keras.optimizers.Lamb).values()
    assert residual.shape[1] >= ROWS * 4 * WIDTH

    # Gradients that are clipped are all-reduced.
    names = residuals(strategy, lambda: keras.optimizers.Adam(clipnorm=1.0))
    assert {name.split("/")[1] for name in names} == {f"0, {ROWS * 4 * WIDTH * 4} bytes"}

    # PowerSGD factors each rank's rows separately.
    names = residuals(on_hosts("ab", "powersgd", shard_optimizer=True), keras.optimizers.Adam)
    assert {name.split("/")[1] for name in names} == {"2 owned"}
