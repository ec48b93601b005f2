"""Messages, graphs and traffic of large jobs, and the results of what only those need."""

import importlib
import pathlib
import sys
from unittest import mock

import keras
import numpy as np
import pytest

from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference, tfdist_reference
from tests.support.training import assert_equal_on_all_ranks, optimizer_state
from tfdist import HierarchicalStrategy
from tfdist._compat.variables import first_copy, unwrap
from tfdist.comm.reducers.to_owner import OwnerReducer
from tfdist.optimizers import GlobalClip, LARS
from tfdist.plans import buckets, owners, shards

pytestmark = pytest.mark.skipif(keras.__version__ < "3", reason="Keras 2 all-reduces gradients")


@on_ranks(Layout(1, 1, "none"))
def test_simulated_jobs():
    sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "benchmarks"))
    world = importlib.import_module("simulated_world")
    shapes = [(4096, 11008), (4096,), (11008, 4096)]
    for name in world.OPTIMIZERS:
        traffic = world.ShardedOptimizer(shapes, 512, name).trace()["traffic"]
        assert 1 <= traffic < (2.01 if name == "Adafactor" else 1.05), name

    few, many = [world.ShardedOptimizer(shapes, ranks, "Adam").trace() for ranks in (100, 1000)]
    assert many["operations"] < 1.2 * few["operations"]

    oversized = [(70_001, 70_000), *[(30_000, 30_000)] * 3]
    for result in (
        world.ShardedOptimizer(oversized, 16, "Adam").trace(),
        world.ShardedOptimizer(oversized, 16, "Adafactor").trace(),
        world.trace_all_reduce(oversized, 16, fusion_bytes=2**40),
        world.trace_sharded_weights(oversized, 16),
    ):
        assert result["largest_message"] < 2**31


def momentum(**clipping):
    """Returns an optimizer that, unlike Adam, does not hide a wrong scale."""
    return keras.optimizers.SGD(0.5, momentum=0.9, **clipping)


OPTIMIZERS = {
    "momentum": momentum,
    "clipvalue": lambda: momentum(clipvalue=0.003),
    "clipnorm": lambda: momentum(clipnorm=0.02),
    "global_clipnorm": lambda: momentum(global_clipnorm=0.05),
    "GlobalClip": lambda: GlobalClip(momentum(), global_clipnorm=0.05),
    "Lamb": lambda: keras.optimizers.Lamb(
        keras.optimizers.schedules.CosineDecay(0.05, 5),
        epsilon=1e-3,
        weight_decay=0.1,
        clipnorm=0.1,
    ),
    "LARS": lambda: LARS(0.5, trust_coefficient=0.1),
    "Adafactor": lambda: keras.optimizers.Adafactor(0.05),
}


def train(names, callbacks=(), *, xla=False):
    """Trains with each optimizer in turn. On three ranks, a table and a kernel split unevenly."""
    keras.utils.set_random_seed(1)
    generator = np.random.default_rng(0)
    layers = keras.layers
    hidden = [layers.Embedding(41, 7), layers.Flatten(), layers.Dense(25, "tanh")]
    model = keras.Sequential([keras.Input((2,), dtype="int64"), *hidden, layers.Dense(2)])
    x = generator.integers(0, 41, (36, 2))
    y = generator.normal(size=(36, 2))
    for name in names:
        model.compile(OPTIMIZERS[name](), "mse", jit_compile=xla)
        model.fit(x, y, batch_size=12, shuffle=False, verbose=0, callbacks=list(callbacks))
    return [*model.get_weights(), *optimizer_state(model.optimizer)]


def check(strategy, *names, callbacks=(), xla=False):
    reference = tfdist_reference if {"GlobalClip", "LARS"} & set(names) else plain_reference
    expected = reference(("scale", *names), lambda: train(names))
    with strategy.scope():
        actual = train(names, callbacks, xla=xla)
    for mine, theirs in zip(actual, expected, strict=True):
        np.testing.assert_allclose(mine, theirs, atol=1e-5, err_msg=str(names))
    assert_equal_on_all_ranks(strategy, actual)


class AssertSplit(keras.callbacks.Callback):
    def on_epoch_end(self, epoch, logs=None):
        slot = next(slot for slot in self.model.optimizer.variables if slot.shape == (14, 25))
        assert 0 < len(first_copy(unwrap(slot)).numpy()) < 14


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow"))
def test_norms_of_split_variables_are_those_of_one_process():
    strategy = HierarchicalStrategy(shard_optimizer=True)
    for name in ("clipvalue", "clipnorm", "global_clipnorm", "GlobalClip", "Lamb", "LARS"):
        check(strategy, name, callbacks=[AssertSplit()], xla=name == "LARS")
    with mock.patch.object(shards, "MIN_TABLE_BYTES", 0):
        check(strategy, "global_clipnorm", callbacks=[AssertSplit()])
        check(strategy, "Lamb", callbacks=[AssertSplit()], xla=True)


@pytest.mark.slow
@on_ranks(Layout(3, 1, "mpi"))
def test_cut_and_unpadded_messages_give_the_results_of_one_process():
    with mock.patch.object(buckets, "MAX_MESSAGE_BYTES", 500):
        check(HierarchicalStrategy(), "momentum")
        check(HierarchicalStrategy(shard_weights=True, fusion_bytes=0), "momentum")

    broadcast = OwnerReducer._broadcast_by_sum
    with (
        mock.patch.object(buckets, "MAX_MESSAGE_BYTES", 4000),
        mock.patch.object(owners, "_MIN_CHUNK_BYTES", 1),
        mock.patch.object(
            OwnerReducer, "_broadcast_by_sum", autospec=True, side_effect=broadcast
        ) as spy,
    ):
        # The first optimizer splits the matrices, and the second needs them unsplit.
        check(HierarchicalStrategy(shard_optimizer=True), "momentum", "Adafactor")
    assert spy.called
