"""The state store."""

from types import SimpleNamespace

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tfdist.state.checkpoint_reader import Checkpoint
from tfdist.state.random_states import random_state
from tfdist.state.shard_layout import ShardLayout
from tfdist.state.store import StateStore
from tfdist.step.runner import runner_of


class Counter:
    """A provider with one number of state."""

    has_local_state = False

    def __init__(self, key, count):
        self.key = key
        self.count = count

    def state_dict(self, model):
        return {self.key: np.array(self.count)}

    def load_state_dict(self, model, state):
        self.count = int(state.get(self.key, 0))


def stored(state):
    return Checkpoint(
        {}, {name: shard.flat().reshape(shard.shape) for name, shard in state.items()}
    )


@pytest.fixture
def strategy():
    return tfdist.HierarchicalStrategy()


@pytest.fixture
def store(strategy):
    return runner_of(strategy).state


@pytest.fixture
def model(strategy):
    with strategy.scope():
        model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
        model.compile(keras.optimizers.SGD(0.1, momentum=0.9), "mse")
        model.optimizer.build(model.trainable_variables)
    return model


def test_the_keys_of_providers_are_saved_and_loaded(store, model):
    before = store.state_dict(model).keys()
    first = Counter("first count", 3)
    second = Counter("second count", 5)
    store.register("first", first)
    store.register("second", second)
    state = store.state_dict(model)
    assert state.keys() - before == {"first count", "second count"}
    first.count = second.count = -1
    store.load_state_dict(model, stored(state))
    assert (first.count, second.count) == (3, 5)


def test_a_provider_loads_a_state_that_was_saved_without_it(store, model):
    state = store.state_dict(model)
    counter = Counter("count", 3)
    store.register("counter", counter)
    store.load_state_dict(model, stored(state))
    assert counter.count == 0


def test_weights_and_random_generators_are_saved_and_loaded(store, model):
    weights = model.get_weights()
    state = store.state_dict(model)
    drawn = np.random.random()
    model.set_weights([weight + 1 for weight in weights])
    store.load_state_dict(model, stored(state))
    np.testing.assert_equal(model.get_weights(), weights)
    assert np.random.random() == drawn


def test_rank_0_alone_holds_and_writes_the_random_states_of_2048_simulated_ranks(monkeypatch):
    monkeypatch.setattr("tfdist.state.store.save_variables", lambda model, group: {})
    shape = (2048, len(random_state()))

    def shard_of(rank):
        rows = np.zeros((0 if rank else 2048, shape[1]))
        group = SimpleNamespace(rank=rank, size=2048, gather_to_chief=lambda array: rows)
        return StateStore(group).state_dict(None)["random"]

    shards = list(map(shard_of, range(2048)))
    assert {(shard.shape, shard.dtype.name) for shard in shards} == {(shape, "float64")}
    spans = np.array([[(shard.span.start, shard.span.stop)] for shard in shards])
    layout = ShardLayout({"random": shape}, spans)
    assert layout.writers == [0]
    assert layout.spans_of(0) == {"random": range(2048 * shape[1])}
    assert not any(shard.span for shard in shards[1:])


@pytest.mark.slow
@on_ranks(Layout(3, 1, "mpi"), Layout(3, 1, "tensorflow"))
def test_the_random_states_of_all_ranks_reach_rank_0():
    strategy = tfdist.HierarchicalStrategy()
    with strategy.scope():
        model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
        model.compile("sgd", "mse")
    np.random.seed(strategy.rank)
    expected = strategy.extended.group.all_gather_stacked(random_state())
    shard = runner_of(strategy).state.state_dict(model)["random"]
    assert shard.shape == expected.shape
    np.testing.assert_array_equal(shard.flat(), [] if strategy.rank else expected.ravel())


def test_a_snapshot_restores_all_variables_of_the_scope_repeatedly(strategy, store):
    with strategy.scope():
        inside = tf.Variable([1.0, 2.0])
    outside = tf.Variable(0.0)
    snapshot = store.snapshot()
    for _ in range(2):  # a write after a restore must not reach the snapshot's buffer
        inside.assign_add([5.0, 5.0])
        outside.assign_add(1.0)
        store.restore(snapshot)
        assert [copy.numpy().tolist() for copy in inside.values] == [
            [1, 2]
        ] * strategy.num_replicas_in_sync
    assert outside.numpy() == 2


def test_a_snapshot_of_some_variables_leaves_the_others(strategy, store):
    with strategy.scope():
        chosen = tf.Variable(1.0)
        other = tf.Variable(1.0)
    snapshot = store.snapshot([chosen])
    chosen.assign(2.0)
    other.assign(2.0)
    store.restore(snapshot)
    assert (chosen.numpy(), other.numpy()) == (1, 2)
