"""A batch of an elastic job gives the right shards for any ranks."""

import types

import numpy as np
import pytest
import tensorflow as tf

from tests.data.chains import CHAINS
from tests.support.data.sharded_map import _join, batches_of
from tfdist.cluster.topology import Topology
from tfdist.cluster.world import World
from tfdist.data.datasets.global_input import GlobalInput
from tfdist.data.datasets.per_rank import PreshardedInput
from tfdist.data.elastic.elastic_input import _MappedInput, _PartialReads
from tfdist.data.python.grain_batches import read_grain
from tfdist.integration.fit.inputs import _dataset

SHARDED = [name for name, (_, is_sharded) in CHAINS.items() if is_sharded]


def world(rank, size):
    return World(rank, Topology(("a",) * size, (2,) * size), is_elastic=True)


def create_group():
    return types.SimpleNamespace(
        global_world=world(0, 2), record_fingerprint=lambda fingerprint: None
    )


def check_shards(source, group, expected):
    for index, (element, global_batch) in enumerate(zip(source.dataset, expected, strict=True)):
        group.all_reduce_max = lambda length, global_batch=global_batch: tf.constant(
            global_batch.shape[1], tf.int64
        )
        shards = []
        size = 2 + index % 2
        for rank in range(size):
            group.global_world = world(rank, size)
            shards += source.shards(element)
        tf.nest.map_structure(
            np.testing.assert_array_equal, tf.nest.map_structure(_join, *shards), global_batch
        )


@pytest.mark.slow(except_for=["cache of batches"])
@pytest.mark.parametrize("chain", sorted({"augment", *SHARDED}))
def test_datasets(chain):
    make = CHAINS[chain][0]
    group = create_group()
    expected = batches_of(make)
    tf.random.set_seed(1)
    source = _MappedInput(GlobalInput(make(), group.global_world, is_whole=True), group)
    source.first_shards()
    check_shards(source, group, expected)


def test_grain():
    grain = pytest.importorskip("grain")
    group = create_group()
    batches = (
        grain.MapDataset.range(50).shuffle(seed=1).map(lambda number: (number, -number)).batch(7)
    )
    dataset = _dataset(read_grain(batches), group.global_world)
    check_shards(
        _PartialReads(PreshardedInput(dataset, "auto"), group, dataset.tfdist_reread, checks=True),
        group,
        list(batches),
    )


@pytest.mark.slow
def test_only_prefetched_batches_are_decoded_twice():
    decoded = []
    group = create_group()

    def decode(number):
        return tf.ensure_shape(
            tf.numpy_function(lambda x: decoded.append(x) or x, [number], tf.int64, stateful=False),
            [],
        )

    source = _MappedInput(
        GlobalInput(tf.data.Dataset.range(480).map(decode).batch(12), world(0, 2), is_whole=True),
        group,
    )
    for element in source.dataset:
        group.global_world = world(2, 3)
        source.shards(element)
    assert sorted(sample for sample in decoded if sample % 12 >= 8) == [
        sample for sample in range(480) if sample % 12 >= 8
    ]
    assert len(decoded) <= 160 + 5 * 6


def test_local_steps_pad_without_a_collective():
    group = create_group()
    dataset = tf.data.Dataset.range(1, 5).map(lambda length: tf.ones([length])).padded_batch(4)
    source = _MappedInput(
        GlobalInput(dataset, group.global_world, is_whole=True), group, maps_all=True
    )
    (element,) = source.dataset
    for shards in (source.shards(element), source.first_shards()):
        assert [shard.numpy().tolist() for shard in shards] == [[[1, 0, 0, 0]], [[1, 1, 0, 0]]]
