"""Local steps in an elastic job, where a rank is lost and a worker joins."""

import os
import signal

import keras
import numpy as np
import pytest

import tfdist
from tests.elastic.test_fit import Slow, some_rows
from tests.harness import Layout, on_ranks
from tests.training import assert_equal_on_all_ranks
from tfdist.sync import DiLoCo, LocalSGD

if keras.__version__ < "3":
    pytest.skip("elastic training needs Keras 3", allow_module_level=True)

BATCHES = np.arange(96).reshape(8, 12)


def descend(kernel, batches):
    x, y = some_rows(96)
    for rows in batches:
        kernel = kernel - 0.05 * 2 * x[rows].T @ (x[rows] @ kernel - y[rows]) / len(rows)
    return kernel


def train(strategy, epochs, callbacks=(), **settings):
    keras.utils.set_random_seed(0)
    x, y = some_rows(96)
    with strategy.scope():
        model = keras.Sequential([keras.Input((8,)), keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")])
        model.compile(keras.optimizers.SGD(0.05, **settings), "mse")
    model.fit(x, y, batch_size=12, shuffle=False, epochs=epochs, verbose=0, callbacks=list(callbacks))
    return model


def rule(x, y, steps_of_rank):
    """One epoch of 8 batches in rounds of 4, of ranks that have finished so many rounds."""
    kernel = np.zeros((8, 1))
    for number in range(2):
        ends = []
        for rank, rounds in enumerate(steps_of_rank):
            own = kernel
            for batch in range(4 * number, 4 * number + 4):
                # The samples of a batch are those of the ranks that are there when it is read.
                rows = slice(12 * batch + 4 * rank, 12 * batch + 4 * rank + 4)
                own = own - 0.05 * 2 * x[rows].T @ (x[rows] @ own - y[rows]) / 4
            if number < rounds:
                ends.append(own)
        kernel = np.mean(ends, 0)
    return kernel


@on_ranks(Layout(3, 1, "tensorflow", lost=(1,)))
def test_a_lost_rank_costs_its_local_steps_only():
    strategy = tfdist.HierarchicalStrategy(sync=LocalSGD(4), elastic=True)

    class Death(keras.callbacks.Callback):
        """Ends rank 1 in its second round."""

        def on_train_batch_end(self, batch, logs=None):
            if batch == 5 and strategy.size == 3 and strategy.rank == 1:
                os.kill(os.getpid(), signal.SIGKILL)

    model = train(strategy, 1, [Death()])
    assert strategy.size == 2
    np.testing.assert_allclose(model.get_weights()[0], rule(*some_rows(96), (2, 1, 2)), atol=1e-5)


@on_ranks(Layout(2, 1, "tensorflow", most=3))
def test_workers_join_between_rounds():
    strategy = tfdist.HierarchicalStrategy(sync=DiLoCo(4), elastic=True)
    model = train(strategy, 16, [Slow()])
    assert strategy.size == 3
    assert_equal_on_all_ranks(strategy, [*model.get_weights(), *(v.numpy() for v in strategy.extended.runner.sync.variables())])


@on_ranks(Layout(3, 1, "tensorflow", lost=(1,)))
def test_a_rank_that_is_lost_before_the_start_step_costs_nothing():
    strategy = tfdist.HierarchicalStrategy(sync=LocalSGD(4, start_step=4), elastic=True)

    def die(batch, logs):
        if batch == 3 and strategy.size == 3 and strategy.rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)

    model = train(strategy, 1, [keras.callbacks.LambdaCallback(on_train_batch_begin=die)])
    start = descend(np.zeros((8, 1)), BATCHES[:4])
    expected = (descend(start, BATCHES[4:, :6]) + descend(start, BATCHES[4:, 6:])) / 2
    np.testing.assert_allclose(model.get_weights()[0], expected, atol=1e-5)


def check_joining(start_step):
    """With rounds of one step, the number of ranks does not matter."""
    sync = LocalSGD(1, start_step, outer_optimizer=keras.optimizers.SGD(1.0))
    strategy = tfdist.HierarchicalStrategy(sync=sync, elastic=True)
    model = train(strategy, 16, [Slow()], use_ema=True)
    assert strategy.size == 3
    kernel, average = np.zeros((8, 1)), None
    for rows in 16 * list(BATCHES):
        kernel = descend(kernel, [rows])
        average = kernel if average is None else 0.99 * average + 0.01 * kernel
    np.testing.assert_allclose(model.get_weights()[0], average, atol=1e-5)


@on_ranks(Layout(2, 1, "tensorflow", most=3))
def test_a_worker_joins_before_the_start_step():
    check_joining(start_step=120)


@on_ranks(Layout(2, 1, "tensorflow", most=3))
def test_a_worker_joins_after_the_start_step():
    check_joining(start_step=2)
