"""A script and the pipelines that are rebuilt from its datasets read what they would in one
process, in any sequence of passes.
"""

import os
import random

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.data.chains import files, images
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tfdist.cluster.topology import Topology
from tfdist.cluster.world import World
from tfdist.data.analysis import chain
from tfdist.data.datasets.global_input import GlobalInput
from tfdist.data.datasets.per_rank import _shard_files
from tfdist.data.datasets.rebuild import no_autograph
from tfdist.data.datasets.rewrites import redirect_cached_reads, rewrite_for_ranks
from tfdist.data.elastic.elastic_map import unmapped_batches
from tfdist.errors import UnsupportedError

Dataset = tf.data.Dataset
WORLD = World(0, Topology(("a", "b"), (1, 1)))


def whole(dataset):
    return [batch.numpy().tolist() for batch in dataset]


def first_halves(dataset):
    """What rank 0 of two must get, read by plain tf.data."""
    return [batch[: (len(batch) + 1) // 2] for batch in whole(dataset)]


def sharded(dataset):
    return [
        shard.numpy().tolist()
        for _, shard in GlobalInput(rewrite_for_ranks(dataset, 0), WORLD).dataset
    ]


def elastic(dataset):
    batches = unmapped_batches(
        GlobalInput(rewrite_for_ranks(dataset, 0), WORLD, is_whole=True).plan
    )
    replica = tf.constant(0, tf.int64)
    count = tf.constant(2, tf.int64)
    shards = batches.dataset.flat_map(
        no_autograph(lambda batch: batches.shard(batch, [replica], count))
    )
    return [shard.numpy().tolist() for (shard,) in shards]


def random_datasets(seed, offset):
    """Two pipelines with a common start.

    None stops before the end of its input, where prefetching would be a race.
    """
    draw = random.Random(seed)
    transformations = [
        *[lambda data: data.map(lambda x: x + 100)] * 2,
        *[lambda data: data.shuffle(20, seed=draw.choice([None, 1]))] * 3,
        *[lambda data: data.cache()] * 2,
        lambda data: data.shuffle(20, seed=draw.choice([None, 2]), reshuffle_each_iteration=False),
        lambda data: data.map(lambda x: x + offset),
        lambda data: data.map(lambda x: -x, num_parallel_calls=1, deterministic=False),
        lambda data: data.repeat(2),
        lambda data: data.skip(1),
        lambda data: data.prefetch(1),
    ]

    def extend(data, most):
        for transform in draw.choices(transformations, k=draw.randint(1, most)):
            data = transform(data)
        return data

    tf.random.set_seed(seed)
    common = extend(Dataset.range(15).map(lambda x: 2 * x), 3)
    return [extend(extend(common, 2).batch(4), 2) for _ in range(2)]


@pytest.mark.slow(except_for=["0", "15"])
@pytest.mark.parametrize("seed", range(int(os.environ.get("TFDIST_TEST_SEEDS", "16"))))
def test_random_passes_over_random_pipelines(seed):
    def passes(read):
        offset = tf.Variable(0, dtype=tf.int64)
        datasets = random_datasets(seed, offset)
        draw = random.Random(-seed - 1)
        for reader in draw.sample([whole, read] * 3, 6):
            yield reader(draw.choice(datasets))
            offset.assign_add(1000)

    assert list(passes(elastic if seed % 4 == 3 else sharded)) == list(passes(first_halves))


def test_an_elastic_job_maps_in_parallel_with_a_variable():
    offset = tf.Variable(10, dtype=tf.int64)
    assert elastic(Dataset.range(7).map(lambda x: x + offset, 2).batch(4)) == [[10, 11], [14, 15]]


def with_noise(x, seed):
    return x + tf.random.stateless_uniform([], seed, maxval=1000, dtype=tf.int64)


FIXED = {
    "random map": lambda: (
        Dataset.range(8).map(lambda x: tf.random.uniform([])).map(abs).cache().batch(4)
    ),
    "augment": lambda: (
        Dataset.range(8).apply(tfdist.data.augment(with_noise, seed=1)).batch(4).cache()
    ),
    "list_files": lambda: (
        Dataset.list_files(files("images/*/*")).map(tf.strings.upper).cache().batch(4)
    ),
    "image folder": lambda: images().map(lambda x, y: x / 2).cache(),
    "unseeded, shuffled once": lambda: (
        Dataset.range(20).map(abs).shuffle(20, reshuffle_each_iteration=False).batch(4)
    ),
    "rampable": lambda: tfdist.data.rampable(Dataset.range(20).shuffle(20).map(abs), 4).cache(),
    "split_dataset": lambda: (
        keras.utils.split_dataset(np.arange(20)[:, None], 0.5, shuffle=True)[0].map(abs).batch(4)
    ),
    "captured dataset": lambda: nested(Dataset.range(20).shuffle(20)).map(abs).batch(4).cache(),
}


def nested(dataset):
    return Dataset.range(1).flat_map(lambda _: dataset)


@pytest.mark.slow(except_for=["captured dataset"])
@pytest.mark.parametrize("name", FIXED)
def test_a_fixed_order_is_the_same_whoever_reads_first(name):
    tf.random.set_seed(None)
    for first, second in ((first_halves, sharded), (sharded, first_halves)):
        dataset = FIXED[name]()
        assert first(dataset) == second(dataset)


@pytest.mark.slow(except_for=["True"])
@pytest.mark.parametrize("drop_remainder", [False, True])
def test_a_function_keeps_the_python_values_that_map_saw(drop_remainder):
    scale = 2
    dataset = Dataset.range(4).batch(4, drop_remainder).map(lambda x: x * scale)
    scale = 3
    assert sharded(dataset) == [[0, 2]]


def test_a_large_source_is_not_serialized(monkeypatch):
    monkeypatch.setattr(chain, "_MAX_SERIALIZED_BYTES", 63)
    monkeypatch.setattr(chain, "resource_of", None)
    samples = Dataset.from_tensor_slices(np.arange(8))
    assert not GlobalInput(samples.map(abs).shuffle(8).batch(4), WORLD).plan.is_sharded
    assert GlobalInput(samples.shuffle(8).map(abs).batch(4), WORLD).plan.is_sharded


@pytest.mark.slow(except_for=["True"])
@pytest.mark.parametrize("is_filled", [False, True])
def test_sharding_by_file_leaves_the_cache_to_the_script(is_filled):
    names = files("*.txt")
    dataset = tf.data.TextLineDataset(names).cache().shuffle(30).batch(4).prefetch(1)
    if is_filled:
        whole(dataset)
    assert sorted(sum(whole(_shard_files(dataset, WORLD, ())), [])) == list(
        tf.data.TextLineDataset(names[::2]).as_numpy_iterator()
    )
    assert sum(map(len, dataset)) == 24


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow"))
def test_predictions_match_the_labels_of_a_cached_shuffle():
    rank = tfdist.distribute().rank
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, kernel_initializer="ones")])
    values = np.arange(15, dtype="float32")[:, None]
    cases = [
        ("", False, True),
        ("", True, True),
        ("", True, False),
        ("cache", False, True),
        (f"filled{rank}", True, True),
    ]
    for file, is_filled, deterministic in cases:
        samples = Dataset.from_tensor_slices((values, values / 2)).shuffle(15)
        data = samples.map(lambda x, y: (x / 2, y), 4, deterministic).batch(4).cache(file)
        if is_filled:
            list(data)
        for part in (data, data.take(2), data.skip(2)):
            predicted = model.predict(part, verbose=0)
            np.testing.assert_array_equal(predicted, np.concatenate([y for _, y in part]))

    # An earlier run has left a file, in another order, on one host only.
    if rank == 0:
        list(Dataset.from_tensor_slices(values).cache("stale0"))
    data = Dataset.from_tensor_slices(values).shuffle(15, seed=1).cache(f"stale{rank}").batch(4)
    np.testing.assert_array_equal(model.predict(data, verbose=0), np.concatenate(list(data)))


def digits(dataset):
    return dataset.reduce(np.int64(0), lambda number, digit: 10 * number + digit)


READERS = {
    "unbatch": lambda data: list(data.batch(3).unbatch()),
    "unbatch after map": lambda data: list(data.batch(3).map(abs).unbatch()),
    "filter": lambda data: list(data.filter(lambda digit: digit > 0)),
    "zip": lambda data: [pair["a"] for pair in Dataset.zip({"b": Dataset.range(9), "a": data})],
    "reduce": lambda data: str(int(digits(data))),
    "captured": lambda data: str(int(tf.function(lambda: digits(data), autograph=False)())),
    "argument": lambda data: str(int(tf.function(digits)(data))),
    "get_single_element": lambda data: data.batch(9).get_single_element(),
}


@pytest.mark.parametrize("name", READERS)
def test_every_way_to_read_a_file_cache_has_the_order_of_fit(name, tmp_path):
    redirect_cached_reads()
    dataset = Dataset.range(1, 10).shuffle(9, seed=1).cache(str(tmp_path / "cache"))
    order = list(map(int, rewrite_for_ranks(dataset, 0)))
    assert list(map(int, READERS[name](dataset))) == order


def test_a_file_cache_whose_state_cannot_be_shared_warns_and_is_still_read(
    tmp_path, monkeypatch, caplog
):
    monkeypatch.setattr("tfdist.data.datasets.rebuild.resource_of", lambda dataset: None)
    # The dataset must predate all strategies, also those of earlier tests in this process.
    monkeypatch.setattr("tfdist.data.caches.cache_files._groups", [])
    redirect_cached_reads()
    dataset = Dataset.range(8).shuffle(8).cache(str(tmp_path / "cache")).shuffle(8)
    assert sorted(map(int, rewrite_for_ranks(dataset, 0))) == list(range(8))
    assert "reshuffle it independently" in caplog.text


@pytest.mark.parametrize("transformation", ["take_while", "tf.function"])
def test_a_loop_that_would_get_another_order_than_fit_is_refused(
    transformation, tmp_path, monkeypatch
):
    monkeypatch.setattr("tfdist.data.datasets.rebuild.resource_of", lambda dataset: None)
    monkeypatch.setattr("tfdist.data.caches.cache_files._groups", [])
    redirect_cached_reads()

    def read(source, name):
        dataset = source.cache(str(tmp_path / name))
        list(rewrite_for_ranks(dataset, 0))
        if transformation == "tf.function":
            return int(tf.function(lambda: digits(dataset.take(3)), autograph=False)())
        return int(digits(dataset.take_while(lambda number: number < 4)))

    assert read(Dataset.range(1, 9), "ordered") == 123
    with refused(UnsupportedError, transformation=transformation) as caught:
        read(Dataset.range(1, 9).shuffle(8), "shuffled")
    assert ("as an argument" in str(caught.value)) == (transformation == "tf.function")


def test_a_function_that_is_given_the_dataset_reads_the_cache_of_fit(tmp_path, monkeypatch):
    monkeypatch.setattr("tfdist.data.caches.cache_files._groups", [])
    redirect_cached_reads()
    dataset = Dataset.range(1, 9).shuffle(8).cache(str(tmp_path / "cache"))
    order = [int(number) for number in rewrite_for_ranks(dataset, 0)]
    first = tf.function(lambda given: digits(given.take(3)), autograph=False)(dataset)
    assert int(first) == 100 * order[0] + 10 * order[1] + order[2]
