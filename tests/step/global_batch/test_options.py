"""`sync_batch_norm` and `global_randomness`, and the defaults without them."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.steps import BATCH, KERAS_3, reports_of, X, Y
from tfdist.errors import InvalidArgumentError


def train(activation="linear", samples=None, dropout=0.3):
    keras.utils.set_random_seed(0)
    layers = keras.layers
    model = keras.Sequential(
        [
            keras.Input((4,)),
            layers.Reshape((2, 2, 1)),
            layers.Conv2D(3, 2, padding="same", use_bias=False, activation=activation),
            layers.BatchNormalization(),
            layers.Activation("tanh"),
            layers.Flatten(),
            layers.Dropout(dropout, seed=None if KERAS_3 else 1),
            layers.Dense(2, use_bias=False),
            layers.BatchNormalization(),
        ]
    )
    model.compile("adam", "mse")
    data = tf.data.Dataset.from_tensor_slices((X[:samples], Y[:samples])).batch(BATCH)
    losses = model.fit(data, epochs=2, shuffle=False, verbose=0).history["loss"]
    return [losses, *model.get_weights(), *(state.numpy() for state in model.optimizer.variables)]


def assert_close(actual, expected):
    for value, reference in zip(actual, expected, strict=True):
        np.testing.assert_allclose(value, reference, rtol=1e-5, atol=1e-5)


def check_both_options():
    expected = plain_reference("both options", lambda: train(samples=13))
    with tfdist.HierarchicalStrategy(sync_batch_norm=True, global_randomness=True).scope():
        assert_close(train(samples=13), expected)


@pytest.mark.slow
@pytest.mark.every_stack
@on_ranks(Layout(1, 2))
def test_both_options_give_the_result_of_one_process():
    check_both_options()


@pytest.mark.slow
@on_ranks(Layout(1, 1), *(Layout(ranks, 1, "mpi") for ranks in (2, 3, 4)))
def test_both_options_make_the_number_of_ranks_irrelevant():
    check_both_options()


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_partitioning_keeps_each_replicas_statistics_and_stream():
    strategy = tfdist.HierarchicalStrategy(sync_batch_norm=False)
    dropout = 0.3 if KERAS_3 else 0.0  # Keras 2 takes a new seed for each replica that it traces
    with strategy.scope():
        unpartitioned = train(dropout=dropout)
        assert not reports_of(strategy)
        assert_close(train(lambda x: x, dropout=dropout), unpartitioned)
    assert {(report.mode, *report.gathers) for report in reports_of(strategy)} == {("partitioned",)}


def test_options_that_need_the_global_batch_are_refused_without_it():
    with refused(InvalidArgumentError, pipelined=1):
        tfdist.HierarchicalStrategy(sync_batch_norm=True, pipelined=True)
    with refused(InvalidArgumentError, loss_reduction="mean"):
        tfdist.HierarchicalStrategy(global_randomness=True, loss_reduction="mean")
