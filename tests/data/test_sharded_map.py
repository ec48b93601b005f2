"""The shards that ranks read of a dataset add up to what one process reads."""

import numpy as np
import pytest
import tensorflow as tf

from tests.data.chains import CHAINS
from tests.support.data.sharded_map import batches_of, joined_batches
from tfdist.cluster.topology import Topology
from tfdist.cluster.world import World
from tfdist.data.analysis.chain import read_chain
from tfdist.data.datasets.global_input import GlobalInput
from tfdist.data.sharding_plan import plan_sharding

LAYOUTS = [(2, 2), (3, 1), (1, 2), (2, 1)]


@pytest.mark.slow(except_for=["examples", "unbatch"])
@pytest.mark.essential(only=["examples", "unbatch"])
@pytest.mark.parametrize("chain", CHAINS)
def test_ranks_read_what_one_process_reads(chain):
    make, is_sharded = CHAINS[chain]
    assert plan_sharding(read_chain(make())).is_sharded == is_sharded
    expected = batches_of(make)
    for size, num_local in LAYOUTS:
        actual = list(joined_batches(make, size, num_local))
        assert len(actual) == len(expected)
        for batch, global_batch in zip(actual, expected, strict=True):
            tf.nest.map_structure(np.testing.assert_array_equal, batch, global_batch)


def samples_of(create_source):
    return [shard.numpy().tolist() for _, shard in create_source().dataset]


@pytest.mark.slow
def test_a_dataset_that_is_read_again_continues_as_in_one_process():
    """Each `fit` creates a new batch source."""
    calls = []
    world = World(0, Topology(("a", "b"), (1, 1)))

    def count(number):
        return tf.ensure_shape(
            tf.numpy_function(lambda x: calls.append(1) or x, [number], tf.int64, stateful=False),
            [],
        )

    tf.random.set_seed(1)
    shuffled = tf.data.Dataset.range(8).map(abs).shuffle(8, seed=1).batch(8)
    expected = [next(iter(shuffled)).numpy().tolist() for _ in range(3)]
    tf.random.set_seed(1)
    shuffled = tf.data.Dataset.range(8).map(abs).shuffle(8, seed=1).batch(8)
    assert [samples_of(lambda: GlobalInput(shuffled, world)) for _ in range(3)] == [
        [samples[:4]] for samples in expected
    ]
    cached = tf.data.Dataset.range(8).map(count).batch(4).cache()
    for _ in range(3):
        assert samples_of(lambda: GlobalInput(cached, world)) == [[0, 1], [4, 5]]
    assert len(calls) == 4
