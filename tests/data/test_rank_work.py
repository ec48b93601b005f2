"""By default, a rank keeps and gathers no more than it needs."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.data.sharded_map import joined_batches
from tfdist.cluster.topology import Topology
from tfdist.cluster.world import World
from tfdist.data.analysis.chain import kind_of, sources
from tfdist.data.datasets.global_input import GlobalInput

WORLD = World(0, Topology(("a", "b"), (1, 1)))


@pytest.mark.parametrize("shuffles", [False, True])
def test_a_cache_holds_no_raw_records(shuffles):
    cached = tf.data.Dataset.from_tensor_slices(["record"] * 8).map(tf.strings.length).cache()
    dataset = GlobalInput((cached.shuffle(8, 1) if shuffles else cached).batch(4), WORLD).dataset
    (cache,) = [source for source in sources(dataset) if kind_of(source) == "cache"]
    assert tf.string not in [spec.dtype for spec in tf.nest.flatten(cache.element_spec)]


@pytest.mark.slow
@pytest.mark.every_stack
def test_only_own_rows_of_arrays_are_gathered():
    x = np.arange(7 * 100, dtype="float32").reshape(7, 100)

    def create():
        if hasattr(keras, "ops"):
            adapters = keras.src.trainers.data_adapters
            return adapters.get_data_adapter(x, np.arange(7), batch_size=4).get_tf_dataset()
        return keras.src.engine.data_adapter.TensorLikeDataAdapter(
            x, np.arange(7), batch_size=4
        ).get_dataset()

    batches = create()
    assert batches not in sources(GlobalInput(batches, WORLD, shards_maps=False).dataset)
    np.testing.assert_array_equal(
        np.concatenate([rows for rows, _ in joined_batches(create, 3, 1)]), x
    )


def test_a_rank_caches_only_its_samples_and_augments_them_anew():
    tf.random.set_seed(None)  # with the seed of an earlier test, tf.data repeats its numbers
    decoded = []

    def record(number):
        decoded.append(int(number))
        return np.float32(number)

    def decode(number):
        return tf.reshape(tf.numpy_function(record, [number], tf.float32, stateful=False), [])

    cached = tf.data.Dataset.range(8).map(decode).cache()
    data = cached.map(lambda x: x + tf.random.uniform([], 0, 0.9), num_parallel_calls=2).batch(4)
    dataset = GlobalInput(data, WORLD).dataset
    first, second = (np.concatenate([shard for _, shard in dataset]) for _ in range(2))
    assert sorted(decoded) == np.floor(first).tolist() == np.floor(second).tolist() == [0, 1, 4, 5]
    assert (first != second).any()

    def read(derived):
        return np.concatenate([shard for _, shard in GlobalInput(derived, WORLD).dataset]).tolist()

    assert read(cached.map(tf.negative).batch(4)) == [0, -1, -4, -5]
    assert len(decoded) == 4
    assert read(cached.skip(4).map(tf.negative).batch(4)) == [-4, -5]
    assert read(cached.map(tf.negative).batch(2)) == [0, -2, -4, -6]
    assert read(cached.batch(4)) == [0, 1, 4, 5]
