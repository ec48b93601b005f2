"""Gradients that arrive later: by the rule, in NumPy, and with no delay those of one process."""

import time

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.sync.local_sgd import check_run_in_parts, some_rows, train
from tests.support.xla.compiled_steps import on_two_hosts
from tfdist.errors import InvalidArgumentError
from tfdist.sync import BoundedStaleness


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_without_staleness_it_is_a_step_of_all():
    expected = plain_reference("no staleness", lambda: train(metrics=["accuracy"])[1])
    _, actual = train(tfdist.HierarchicalStrategy(sync=BoundedStaleness(0)), metrics=["accuracy"])
    for mine, theirs in zip(actual, expected, strict=True):
        np.testing.assert_allclose(mine, theirs, atol=1e-6)


def rule(x, y, kernel, sync, batch_size, rate):
    """The rule in NumPy, for a mean squared error without a bias."""
    sent = []
    mean_square = None
    for begin in range(0, len(x), batch_size):
        inputs = x[begin : begin + batch_size]
        targets = y[begin : begin + batch_size]
        sent.append((2 * inputs.T @ (inputs @ kernel - targets) / len(inputs), kernel))
        if len(sent) > sync.staleness:
            gradient, then = sent.pop(0)
            gradient, mean_square = sync.correct(gradient, kernel, then, mean_square)
            kernel = kernel - rate * gradient
    return kernel


@pytest.mark.slow(except_for=["mpi-2x2"])
@pytest.mark.essential(only=["mpi-2x2"])
@on_ranks(Layout(2, 2, "mpi"), Layout(3, 1, "horovod"))
def test_gradients_come_some_steps_later():
    x, y = some_rows(60)
    for sync in (BoundedStaleness(2), BoundedStaleness(3, "delay"), BoundedStaleness(2, "rate")):
        strategy = tfdist.HierarchicalStrategy(sync=sync)
        with strategy.scope():
            model = keras.Sequential(
                [
                    keras.Input((6,)),
                    keras.layers.Dense(1, use_bias=False, kernel_initializer="ones"),
                ]
            )
            model.compile(keras.optimizers.SGD(0.05), "mse")
        model.fit(x, y, batch_size=8, shuffle=False, verbose=0)  # the last batch has 4 samples
        expected = rule(x, y, np.ones((6, 1)), sync, 8, 0.05)
        np.testing.assert_allclose(model.get_weights()[0], expected, atol=1e-5)


class SlowFirstRank(keras.callbacks.Callback):
    def on_train_batch_begin(self, batch, logs=None):
        if self.model.distribute_strategy.is_chief:
            time.sleep(0.1)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "horovod"), Layout(2, 1, "mpi"))
def test_a_rank_with_one_thread_waits_for_a_slow_one():
    tf.config.threading.set_inter_op_parallelism_threads(1)
    # Wide enough to be compressed.
    x = np.random.default_rng(0).normal(0, 0.02, (60, 2**15)).astype("float32")
    y = np.ones((60, 1), "float32")
    sync = BoundedStaleness(1)
    expected = rule(x, y, np.zeros((2**15, 1)), sync, 8, 0.05)
    for options, jit_compile, atol in (
        ({}, False, 1e-7),
        ({}, True, 1e-7),
        ({"compression": "int8"}, False, 1e-4),
    ):
        with on_two_hosts(sync=sync, **options).scope():
            layer = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
            model = keras.Sequential([keras.Input(x.shape[1:]), layer])
            optimizer = keras.optimizers.SGD(0.05)
            model.compile(optimizer, "mse", jit_compile=jit_compile, steps_per_execution=2)
        model.fit(x, y, batch_size=8, shuffle=False, verbose=0, callbacks=[SlowFirstRank()])
        np.testing.assert_allclose(model.get_weights()[0], expected, atol=atol)


def test_the_compensation_is_that_of_the_paper():
    """By hand: m = 4, so 2 / 2 * 4 * (1.5 - 1) = 2 is added; then m = 0.95 * 4 + 0.05 * 1."""
    sync = BoundedStaleness(1, "delay")
    gradient, mean_square = sync.correct(np.array([2.0]), np.array([1.5]), np.array([1.0]), None)
    np.testing.assert_allclose([gradient[0], mean_square[0]], [4.0, 4.0], rtol=1e-6)
    gradient, mean_square = sync.correct(
        np.array([1.0]), np.array([1.0]), np.array([1.0]), mean_square
    )
    np.testing.assert_allclose([gradient[0], mean_square[0]], [1.0, 3.85], rtol=1e-6)


def test_bad_arguments():
    with refused(InvalidArgumentError, staleness=-1):
        BoundedStaleness(-1)
    with refused(InvalidArgumentError, compensation="more"):
        BoundedStaleness(1, "more")


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_resuming_matches_an_uninterrupted_run():
    check_run_in_parts(BoundedStaleness(2, "delay"), lambda: keras.optimizers.SGD(0.1))
