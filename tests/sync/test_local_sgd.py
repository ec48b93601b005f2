"""Local SGD: the ranks' weights are those of the rule, and in the identity setting those of one
process.
"""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.sync.local_sgd import between_hosts, check_run_in_parts, some_rows, train
from tests.support.training import assert_equal_on_all_ranks
from tfdist.errors import IncompatibleFeaturesError, InvalidArgumentError
from tfdist.sync import BoundedStaleness, DiLoCo, LocalSGD

METRICS = ("accuracy", "AUC")


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_averaging_after_each_step_matches_synchronous_training():
    expected = plain_reference("local sgd", lambda: train(metrics=METRICS)[1])
    for sync, metrics in ((LocalSGD(1), METRICS), (LocalSGD(1, start_step=8), ())):
        _, actual = train(tfdist.HierarchicalStrategy(sync=sync), metrics=metrics)
        # The weights come first; where nothing is measured, they are all, but for the loss.
        for mine, theirs in zip(
            actual, expected if metrics else expected[:4] + actual[4:], strict=True
        ):
            np.testing.assert_allclose(mine, theirs, atol=1e-6)


def rule(x, y, kernel, parts, every_steps, batch_size, rate, momentum):
    """The rule in NumPy, for a mean squared error without a bias.

    Returns the weights, and how often ranks exchanged.
    """
    velocity = np.zeros_like(kernel)
    exchanges = 0
    batches = [slice(begin, begin + batch_size) for begin in range(0, len(x), batch_size)]
    for first in range(0, len(batches), every_steps):
        ends = []
        for rank_parts in parts:
            own = kernel.copy()
            for batch in batches[first : first + every_steps]:
                rows = np.concatenate(
                    [
                        np.array_split(np.arange(batch_size), sum(map(len, parts)))[part]
                        for part in rank_parts
                    ]
                )
                inputs = x[batch][rows]
                targets = y[batch][rows]
                own -= rate * 2 * inputs.T @ (inputs @ own - targets) / len(rows)
            ends.append(own)
        change = kernel - np.mean(ends, 0)
        velocity = momentum * velocity + change
        kernel = kernel - 0.7 * (change + momentum * velocity)
        exchanges += 1
    return kernel, exchanges


@pytest.mark.slow(except_for=["mpi-2x2"])
@pytest.mark.essential(only=["mpi-2x2"])
@on_ranks(Layout(2, 2, "mpi"), Layout(3, 1, "horovod"))
def test_rounds_are_those_of_the_rule():
    strategy = tfdist.HierarchicalStrategy(sync=DiLoCo(every_steps=3))
    x, y = some_rows(96)
    with strategy.scope():
        model = keras.Sequential(
            [keras.Input((6,)), keras.layers.Dense(1, use_bias=False, kernel_initializer="ones")]
        )
        model.compile(keras.optimizers.SGD(0.05), "mse")
    barriers = []
    barrier = strategy.extended.group.round_barrier
    strategy.extended.group.round_barrier = lambda purpose, rows: (
        barriers.append(purpose()) or barrier(purpose, rows)
    )
    model.fit(x, y, batch_size=12, shuffle=False, verbose=0)
    # A rank's samples lie side by side.
    parts = np.arange(strategy.topology.num_replicas).reshape(strategy.size, -1)
    expected, exchanges = rule(x, y, np.ones((6, 1)), parts, 3, 12, 0.05, 0.9)
    np.testing.assert_allclose(model.get_weights()[0], expected, atol=1e-5)
    assert len(barriers) == exchanges == 3
    assert barriers[-1] == "exchange after 2 steps"


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_resuming_in_a_round_matches_an_uninterrupted_run():
    check_run_in_parts(DiLoCo(every_steps=4))


@pytest.mark.slow
@on_ranks(Layout(4, 1, "mpi"))
def test_hosts_train_alone():
    with between_hosts(ranks_a_host=2):
        strategy = tfdist.HierarchicalStrategy(sync=DiLoCo(every_steps=3, scope="hosts"))
    x, y = some_rows(96)
    with strategy.scope():
        model = keras.Sequential(
            [keras.Input((6,)), keras.layers.Dense(1, use_bias=False, kernel_initializer="ones")]
        )
        model.compile(keras.optimizers.SGD(0.05), "mse")
    model.fit(x, y, batch_size=12, shuffle=False, verbose=0)
    expected, _ = rule(x, y, np.ones((6, 1)), [[0, 1], [2, 3]], 3, 12, 0.05, 0.9)
    np.testing.assert_allclose(model.get_weights()[0], expected, atol=1e-5)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_changes_are_compressed_as_gradients_are():
    weights = []
    for compression in (None, "int8"):
        with between_hosts():
            strategy = tfdist.HierarchicalStrategy(sync=LocalSGD(3), compression=compression)
            model, _ = train(strategy)
        weights.append(np.concatenate([weight.ravel() for weight in model.get_weights()]))
        assert_equal_on_all_ranks(strategy, model.get_weights())
    difference = np.abs(weights[0] - weights[1]).max()
    assert 0 < difference < 0.02, difference


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_what_needs_all_ranks_in_every_step_is_refused():
    strategy = tfdist.HierarchicalStrategy(sync=LocalSGD(2))
    with refused(IncompatibleFeaturesError, dgc="DGC"):
        train(strategy, lambda: tfdist.optimizers.DGC(0.1, dense_below=1))
    with refused(IncompatibleFeaturesError, dgc="DGC"):
        train(
            tfdist.HierarchicalStrategy(sync=BoundedStaleness(1)),
            lambda: tfdist.optimizers.DGC(0.1, dense_below=1),
        )


def test_bad_arguments():
    with refused(InvalidArgumentError, every_steps=0):
        LocalSGD(0)
    with refused(InvalidArgumentError, start_step=-1):
        LocalSGD(1, start_step=-1)
    with refused(InvalidArgumentError, outer_optimizer="sgd"):
        LocalSGD(1, outer_optimizer="sgd")
    with refused(InvalidArgumentError, scope="cluster"):
        LocalSGD(1, scope="cluster")
    used = keras.optimizers.SGD()
    used.build([keras.Variable(1.0) if keras.__version__ >= "3" else tf.Variable(1.0)])
    with refused(InvalidArgumentError, outer_optimizer=used):
        LocalSGD(1, outer_optimizer=used)
    with refused(InvalidArgumentError, sync="local"):
        tfdist.HierarchicalStrategy(sync="local")
    with refused(IncompatibleFeaturesError, rank_clients=True, pipeline_over_ranks=2):
        tfdist.HierarchicalStrategy(sync=tfdist.sync.FederatedAveraging(), pipelined=2)
    with refused(IncompatibleFeaturesError, rank_sync="DiLoCo", sharding="hosts"):
        tfdist.HierarchicalStrategy(sync=DiLoCo(), shard_optimizer="hosts")
    with refused(IncompatibleFeaturesError, sync="DiLoCo", global_sharding=True):
        tfdist.HierarchicalStrategy(sync=DiLoCo(scope="hosts"), shard_optimizer=True)
    assert DiLoCo(50) == DiLoCo(50) != DiLoCo(51)
