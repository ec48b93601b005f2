"""Under `shard_input`, ranks check what the split assumes, and name the cause of a difference."""

import glob
import os
import tempfile
import threading
import weakref
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.data.counting import (
    counting_model,
    features,
    fit,
    logged_lines,
    numpy_features,
    parse,
)
from tests.support.harness import Layout, on_ranks

Dataset = tf.data.Dataset
TWO = Layout(2, 1, "tensorflow")
MODULE_GENERATOR = np.random.default_rng(0)


def start(shard_input=True):
    os.chdir(tempfile.mkdtemp())  # each rank has a disk of its own
    return tfdist.distribute(shard_input=shard_input)


def with_labels(rank):
    names = [f"{number}.png" for number in range(40)]
    labels = np.arange(40)
    labels[[30, 31]] = labels[[30 + rank, 31 - rank]]
    return Dataset.from_tensor_slices((names, labels)).shuffle(40).map(lambda _, label: label)


def with_array(rank):
    classes = np.roll(np.arange(40), rank)
    return Dataset.range(40).map(lambda number: tf.gather(classes, number))


def with_table(rank):
    values = tf.constant([rank, 1 - rank], tf.int64)
    initializer = tf.lookup.KeyValueTensorInitializer(["cat", "dog"], values)
    table = tf.lookup.StaticHashTable(initializer, -1)
    return Dataset.from_tensor_slices(["cat", "dog"] * 20).map(table.lookup)


def with_records(ids):
    np.savetxt("rows.txt", ids, "%2d")
    return tf.data.TextLineDataset(["rows.txt"]).map(parse).shuffle(40)


def assert_refused(strategy, create, cause):
    model = counting_model()
    fit(model, create(0).map(features).batch(8))
    with pytest.raises(Exception, match=cause):
        fit(model, create(strategy.rank).map(features).batch(8))


@on_ranks(TWO)
def test_a_difference_is_an_error_that_names_its_cause():
    strategy = start()
    assert_refused(strategy, with_labels, "the labels or other arrays")
    assert_refused(strategy, with_array, "looks up other integers")
    assert_refused(strategy, lambda rank: with_records(np.roll(range(40), rank)), "other contents")
    assert_refused(strategy, lambda rank: with_records(range(40 - rank)), "other contents")


@pytest.mark.slow
@on_ranks(TWO)
def test_what_a_sharded_map_looks_up_is_compared_by_default_too():
    strategy = start(shard_input=False)
    assert_refused(strategy, with_array, "looks up other integers")
    assert_refused(strategy, with_table, "looks up other integers")


@pytest.mark.slow
@on_ranks(TWO)
def test_a_file_that_changes_between_epochs_is_noticed():
    strategy = start()
    change = keras.callbacks.LambdaCallback(
        on_epoch_end=lambda *_: np.savetxt("rows.txt", np.roll(range(40), strategy.rank), "%2d")
    )
    with pytest.raises(Exception, match="other contents"):
        fit(counting_model(), with_records(range(40)).map(features).batch(8), [change], epochs=2)


@pytest.mark.slow
@on_ranks(TWO)
def test_caches_of_different_runs_are_never_joined():
    start()
    model = counting_model()

    def run(*callbacks, epochs=1):  # as an unseeded script, which lists its samples anew
        samples = Dataset.from_tensor_slices(np.random.permutation(60))
        data = samples.map(features).cache("decoded").shuffle(60).batch(10)
        return fit(model, data, callbacks, epochs=epochs).samples(epochs - 1)

    def lose_cache(*_):
        for file in glob.glob("decoded.shard1of*"):
            os.remove(file)

    assert run() == list(range(60))
    written = {file: os.stat(file).st_mtime_ns for file in glob.glob("decoded.*.index")}
    assert run() == list(range(60))
    assert written
    assert written == {file: os.stat(file).st_mtime_ns for file in written}
    lose_cache()
    assert run() == list(range(60))
    with pytest.raises(Exception, match="lost its cache file"):
        run(keras.callbacks.LambdaCallback(on_epoch_end=lose_cache), epochs=2)


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow"))
def test_by_default_all_ranks_refill_a_shuffled_cache_that_one_has_lost():
    strategy = start(shard_input=False)
    model = counting_model()
    for loser in (1, 2, 0, None):
        data = Dataset.range(60).shuffle(60).cache("decoded").map(features).batch(9)
        assert fit(model, data).samples(0) == list(range(60))
        for file in glob.glob("decoded*") if strategy.rank == loser else ():
            os.remove(file)


class Holder:
    def __init__(self):
        self.generators = [np.random.default_rng(0)]


class SharesAGenerator(keras.utils.Sequence):
    """Augments and shuffles with a seeded generator that is no attribute of its own."""

    def __init__(self, holder=None):
        super().__init__()
        self.holder = holder
        self.order = np.arange(45)
        self.reads = set()

    def __len__(self):
        return 8

    def __getitem__(self, index):
        self.reads.add(index)
        samples = self.order[6 * index : 6 * index + 6]
        generator = self.holder.generators[0] if self.holder else MODULE_GENERATOR
        return numpy_features(samples, generator.choice(2**20, len(samples)))

    def on_epoch_end(self):
        (self.holder.generators[0] if self.holder else MODULE_GENERATOR).shuffle(self.order)


@pytest.mark.slow
@pytest.mark.every_stack
@on_ranks(TWO)
def test_generators_of_helpers_and_modules_augment_apart_and_shuffle_alike():
    start()
    model = counting_model()
    for data in (SharesAGenerator(), SharesAGenerator(Holder())):
        batches = fit(model, data, epochs=3)
        assert len(data.reads) < 8
        batches.assert_independent_draws()
        assert [batches.samples(epoch) for epoch in range(3)] == [list(range(45))] * 3
        assert batches.of_epoch(1) != batches.of_epoch(2)


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(keras, "ops"), reason="Keras 2 refuses them under a strategy")
@on_ranks(TWO)
def test_a_stateful_model_gets_the_order_of_one_process():
    strategy = start()
    lines = logged_lines()
    layers = [keras.Input((1, 1), batch_size=4), keras.layers.SimpleRNN(1, stateful=True)]
    model = keras.Sequential(layers)
    model.compile("sgd", "mse")
    samples = Dataset.range(16).map(lambda n: ([[tf.cast(n, tf.float32)]], [0.0]))
    model.fit(samples.batch(4, drop_remainder=True), shuffle=False, verbose=0)
    assert not [line for line in lines if "Despite" in line]
    model.fit(samples.batch(4, drop_remainder=True).shuffle(4), shuffle=False, verbose=0)
    assert sum("The model is stateful" in line for line in lines) == strategy.is_chief


@pytest.mark.slow
@on_ranks(TWO)
def test_the_owner_of_a_cache_file_can_be_stated():
    strategy = tfdist.distribute()
    os.chdir(strategy.broadcast_object(tempfile.mkdtemp()))
    numbers = Dataset.range(4)
    if strategy.rank == 1:
        list(numbers.apply(tfdist.data.cache("data-v1", per_rank=False)))
        assert glob.glob("data-v1*.index") == ["data-v1.rank1of2.index"]
    own = "ab"[strategy.rank]
    list(numbers.apply(tfdist.data.cache(own, per_rank=True)))
    assert os.path.exists(f"{own}.index")
    strategy.barrier()
    with pytest.raises(ValueError, match="Another rank has claimed"):
        numbers.apply(tfdist.data.cache("ba"[strategy.rank], per_rank=True))


class WarmsUp(keras.utils.Sequence):
    """Augments from the second epoch on, by a number that tfdist cannot seed."""

    def __init__(self, rank, *, has_labels):
        super().__init__()
        self.rank = rank
        self.has_labels = has_labels
        self.noise = 0

    def __len__(self):
        return 4

    def __getitem__(self, index):
        samples = np.arange(6 * index, 6 * index + 6)
        x, y = numpy_features(samples, np.full(6, self.noise))
        return x, y * np.float32(1 + self.has_labels * samples[:, None])

    def on_epoch_end(self):
        self.noise = 1 + self.rank


@pytest.mark.slow
@on_ranks(TWO)
def test_augmentation_that_begins_later_is_not_taken_for_a_shuffle():
    rank = start().rank
    model = counting_model()
    assert fit(model, WarmsUp(rank, has_labels=True), epochs=3).samples(2) == list(range(24))
    with pytest.raises(Exception, match="shuffled its samples differently .* or augments"):
        fit(model, WarmsUp(rank, has_labels=False), epochs=3)


class WithoutHooks(keras.utils.Sequence):
    def __init__(self):
        super().__init__()
        self.order = np.arange(24)

    def __len__(self):
        return 4

    def __getitem__(self, index):
        return numpy_features(self.order.reshape(4, 6)[index % 4])


@pytest.mark.slow
@on_ranks(TWO)
def test_a_callback_that_shuffles_a_small_dataset_apart_is_noticed():
    generator = np.random.default_rng(start().rank)
    data = WithoutHooks()
    shuffle = keras.callbacks.LambdaCallback(on_epoch_end=lambda *_: generator.shuffle(data.order))
    with pytest.raises(Exception, match="shuffled its samples differently"):
        fit(counting_model(), data, [shuffle], epochs=2)


class Endless(WithoutHooks):
    num_batches = None

    def on_epoch_end(self):
        np.random.shuffle(self.order)


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(keras, "ops"), reason="a Sequence of Keras 2 has a length")
@on_ranks(TWO)
def test_an_endless_dataset_with_hooks_is_not_split():
    strategy = start()
    lines = logged_lines()
    assert fit(counting_model(), Endless(), steps_per_epoch=4).samples(0) == list(range(24))
    assert sum("`PyDataset` is endless" in line for line in lines) == strategy.is_chief


@pytest.mark.slow
@on_ranks(TWO)
def test_the_training_thread_does_not_destroy_a_pipeline_that_has_ended():
    from tfdist.data.datasets.iterator_cleanup import wait_until_destroyed
    from tfdist.data.split.dataset import SplitInput

    start()
    threads = []
    read = SplitInput.read

    def watch(self, iterator, *arguments):
        weakref.finalize(iterator, lambda: threads.append(threading.current_thread().name))
        return read(self, iterator, *arguments)

    of_unknown_length = Dataset.range(24).filter(lambda n: n > 0).shuffle(24)
    with mock.patch.object(SplitInput, "read", watch):
        fit(counting_model(), of_unknown_length.map(features).batch(8), epochs=3)
    wait_until_destroyed(10)
    assert set(threads) == {"tfdist-drop-iterator"}
