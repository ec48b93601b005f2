"""On devices and spare cores, a batch that divides evenly is computed during its barrier."""

import os
import time
from unittest import mock

import keras
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.training import assert_same_training, mlp, some_data, train_ours, train_reference
from tfdist._compat.keras_version import KERAS_3
from tfdist._compat.variables import first_copy, unwrap
from tfdist.cluster.launch import COLLECTIVES
from tfdist.cluster.topology import Topology
from tfdist.cluster.world import World
from tfdist.comm.process_group import EVEN
from tfdist.data.datasets.global_input import GlobalInput

Dataset = tf.data.Dataset


def train_holding_the_second_barrier(strategy, **options):
    """The barrier ends only once the replica has tracked its loss, for which it needs its share of
    the global batch. A first compiled step does wait, since it may be repeated without XLA.
    """
    barrier = strategy._coordinator.barrier
    is_held = [True]
    totals = []

    def total_loss():
        return first_copy(unwrap(fit.model.metrics[0].total)).numpy()

    fit = keras.callbacks.LambdaCallback(
        on_train_batch_begin=lambda batch, logs: totals.append(total_loss())
    )

    def hold(purpose, *values):
        if "train_step" in purpose and len(totals) == 2 and is_held and is_held.pop():
            end_s = time.monotonic() + 60
            while total_loss() == totals[1]:
                assert time.monotonic() < end_s, "the step waits for the barrier"
                time.sleep(0.01)
        return barrier(purpose, *values)

    with mock.patch.object(strategy._coordinator, "barrier", hold):
        trained = train_ours(
            strategy, mlp, some_data(19), fit={"batch_size": 8, "callbacks": [fit]}, **options
        )
    assert not is_held
    return trained


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 tracks the loss before it is scaled")
@on_ranks(Layout(2, 1, "mpi"))
def test_a_replica_computes_during_the_barrier():
    os.environ[COLLECTIVES] = "device"
    tf.config.threading.set_inter_op_parallelism_threads(4)
    assert_computes_during_the_barrier(tfdist.HierarchicalStrategy())


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 tracks the loss before it is scaled")
@on_ranks(Layout(2, 1, "mpi"))
def test_spare_cores_compute_during_the_barrier():
    tf.config.threading.set_inter_op_parallelism_threads(4)
    with mock.patch.object(os, "cpu_count", return_value=8):
        strategy = tfdist.HierarchicalStrategy()
    assert_computes_during_the_barrier(strategy)


def assert_computes_during_the_barrier(strategy):
    options = {"optimizer": lambda: "sgd", "loss": lambda: "mse"}
    expected = train_reference(mlp, some_data(19), fit={"batch_size": 8}, **options)
    for jit_compile in (lambda: False, lambda: True):
        assert_same_training(
            [
                train_holding_the_second_barrier(strategy, jit_compile=jit_compile, **options),
                expected,
            ]
        )
    with strategy.scope():  # the even second batch is read before the uneven first one is predicted
        model = mlp()
        model.compile(steps_per_execution=2)
    assert model.predict(some_data(9)[0], batch_size=5, verbose=0).shape == (9, 1)


@pytest.mark.parametrize(
    ("make", "check", "expected"),
    [
        (lambda: Dataset.range(11).batch(4), "auto", [True, True, False]),
        (lambda: Dataset.range(11).map(tf.square).batch(4), "auto", [True, True, False]),
        (lambda: Dataset.range(8).batch(3), "auto", [False, False, True]),
        (
            lambda: Dataset.zip((Dataset.range(8).batch(4), Dataset.range(5).batch(3))),
            "auto",
            [False, True],
        ),
        (
            lambda: Dataset.zip(
                (Dataset.range(8).map(tf.square).batch(4), Dataset.range(5).batch(3))
            ),
            "auto",
            [False, True],
        ),
        (lambda: Dataset.range(8).batch(4), "off", [False, False]),  # the ranks' batches may differ
    ],
)
def test_fingerprints_say_which_batches_divide_evenly(make, check, expected):
    source = GlobalInput(make(), World(1, Topology(("a", "b"), (1, 1))), check=check)
    assert [int(fingerprint) >= EVEN for fingerprint, _ in source.dataset] == expected
