"""Ranks that train on `tfdist.data.records` read their share, and get one process's weights."""

import functools
import os
import pathlib
import tempfile
import time

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.data.counting import counting_model, features, fit, IDS, logged_lines
from tests.support.data.record_files import (
    BytesByEpoch,
    id_of,
    ids_of,
    shared_records,
    size_of,
    write_records,
)
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tfdist.cluster.launch import JOINING
from tfdist.data.tfrecords import index
from tfdist.errors import InvalidArgumentError, RankMismatchError

pytestmark = pytest.mark.slow
FOUR = Layout(4, 1, "tensorflow")
TWO = Layout(2, 1, "mpi")
LAYOUTS = {"one": (330,), "ten": tuple(range(6, 66, 6))}
ALL_IDS = list(range(IDS))


def sample_of(number):
    x = tf.sin(tf.cast(number, tf.float32) * [1.0, 2.0, 3.0])
    return x, tf.cast(number, tf.float32)[None] / 330


def linear_model():
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1, kernel_initializer="ones")])
    model.compile(keras.optimizers.SGD(0.05, momentum=0.9), "mse")
    return model


def plain_weights(orders):
    """The oracle has no `records`, and so gets the orders of a loop over them."""
    model = linear_model()
    for ids in orders:
        batches = tf.data.Dataset.from_tensor_slices(ids).map(sample_of).batch(32)
        model.fit(batches, shuffle=False, verbose=0)
    return model.get_weights()


@on_ranks(FOUR)
def test_a_rank_reads_a_quarter_in_both_modes():
    for shard_input in (False, True):
        strategy = tfdist.HierarchicalStrategy(shard_input=shard_input)
        for name, counts in LAYOUTS.items():
            paths = shared_records(strategy, *counts, padding=20_000, name=name)
            twin = tfdist.data.records(paths, shuffle=True, seed=1)
            orders = [ids_of(twin) for _ in range(2)]
            dataset = tfdist.data.records(paths, shuffle=True, seed=1)
            batches = dataset.map(id_of).map(sample_of).batch(32)
            with strategy.scope():
                model = linear_model()
            model.fit(batches.repeat(), steps_per_epoch=2 * len(batches), shuffle=False, verbose=0)
            expected = plain_reference(("records", name), functools.partial(plain_weights, orders))
            for actual, right in zip(model.get_weights(), expected, strict=True):
                np.testing.assert_allclose(actual, right, rtol=1e-4, atol=1e-6)
            assert share_read(model, batches, paths) <= 0.27


def share_read(model, batches, paths):
    read = BytesByEpoch()
    model.fit(batches, epochs=2, shuffle=False, verbose=0, callbacks=[read])
    print("share", read.last / size_of(paths))
    return read.last / size_of(paths)


@on_ranks(FOUR)
def test_filtered_records_are_split_as_the_notice_says():
    strategy = tfdist.distribute(shard_input=True)
    lines = logged_lines()
    paths = shared_records(strategy, 40, 24, padding=100_000)
    model = counting_model()

    def batches(records):
        ids = records.map(id_of).filter(lambda number: number % 3 > 0)
        return ids.shuffle(16).map(features).batch(8)

    assert share_read(model, batches(tf.data.TFRecordDataset(paths)), paths) > 0.99
    assert ["tfdist.data.records" in line for line in lines] == [True] * strategy.is_chief
    dataset = batches(tfdist.data.records(paths, shuffle=True))
    assert share_read(model, dataset, paths) <= 0.27
    seen = fit(model, dataset, epochs=2)
    assert seen.samples(0) == seen.samples(1) == [number for number in ALL_IDS if number % 3]
    assert len(lines) == strategy.is_chief


@pytest.mark.every_stack
@on_ranks(TWO)
def test_ranks_share_the_index_and_its_errors():
    strategy = tfdist.distribute()
    paths = shared_records(strategy, 30, 0, 34)
    indexed = []
    read = index.record_bounds
    index.record_bounds = lambda file: indexed.append(file.path) or read(file)
    dataset = tfdist.data.records(paths, shuffle=True)
    assert strategy.all_gather_object(sorted(indexed)) == [paths[:2], paths[2:]]
    seen = fit(counting_model(), dataset.map(id_of).map(features).batch(10), epochs=2)
    assert seen.samples(0) == seen.samples(1) == ALL_IDS
    assert seen.of_epoch(0) != seen.of_epoch(1)
    assert ids_of(tfdist.data.records(paths[:1])) == ALL_IDS[:30]
    with strategy.chief_first():
        assert len(tfdist.data.records(paths)) == IDS

    strategy.barrier()
    if strategy.is_chief:
        os.truncate(paths[2], 100)
    with pytest.raises(InvalidArgumentError, match=r"is truncated.*part-0002"):
        tfdist.data.records(paths)


@on_ranks(TWO)
def test_hosts_may_differ_in_their_folder_but_not_in_their_files():
    strategy = tfdist.distribute()
    with tempfile.TemporaryDirectory() as folder:
        paths = write_records(folder, 30, 30)

        def batches(files):
            return tfdist.data.records(files, shuffle=True).map(id_of).map(features).batch(10)

        assert fit(counting_model(), batches(paths)).samples(0) == ALL_IDS[:60]
        with pytest.raises(RankMismatchError, match="files"):
            fit(counting_model(), batches(paths[strategy.rank]))


@on_ranks(TWO)
def test_a_changed_or_damaged_file_is_named_with_its_batch():
    strategy = tfdist.distribute()
    model = counting_model()
    with tempfile.TemporaryDirectory() as folder:
        (path,) = write_records(folder, 40)
        batches = tfdist.data.records(path).map(id_of).map(features).batch(8)
        fit(model, batches)
        before = os.stat(path)
        # Each rank indexes the files of its share, and so watches only those.
        os.utime(path, ns=(0, 0))
        with pytest.raises((InvalidArgumentError, RankMismatchError), match="has changed"):
            fit(model, batches)

        with open(path, "r+b") as file:
            file.write(bytes(before.st_size))
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
        with pytest.raises(tf.errors.OpError, match=rf"Rank {strategy.rank} cannot read batch 1 "):
            fit(model, batches)


@on_ranks(Layout(1, 1, "tensorflow", most=2))
def test_a_joining_worker_indexes_all_files():
    strategy = tfdist.distribute()
    keras.utils.set_random_seed(0)
    may_join = pathlib.Path("join")
    if JOINING not in os.environ:
        write_records(".", 40, 20, 4)
    while JOINING in os.environ and not may_join.exists():
        time.sleep(0.05)

    def wait(epoch, logs):
        while epoch == 1 and strategy.size == 1 and not strategy._coordinator.has_join_requests:
            may_join.touch()
            time.sleep(0.05)
            strategy._coordinator.barrier("wait for a worker")

    batches = tfdist.data.records("part-*", True).map(id_of).map(features).batch(16)
    assert len(batches) == 4
    waiting = keras.callbacks.LambdaCallback(on_epoch_begin=wait)
    assert fit(counting_model(), batches, [waiting], epochs=4).samples(3) == ALL_IDS
    assert strategy.size == 2


@on_ranks(Layout(4, 1, "tensorflow", lost=(2,)))
def test_an_elastic_rank_reads_and_augments_its_share_before_and_after_a_loss():
    from tests.support.elastic.fit import Death

    strategy = tfdist.distribute()
    keras.utils.set_random_seed(0)
    paths = shared_records(strategy, 50, 14, padding=200_000)

    def augment(number):
        return features(number, tf.random.uniform([], 1, 2**20, tf.int32))

    batches = tfdist.data.records(paths, True).map(id_of).map(augment, tf.data.AUTOTUNE).batch(16)
    read = BytesByEpoch()
    death = Death(10, "callback" if strategy.rank == 2 else "never")
    seen = fit(counting_model(), batches, [read, death], epochs=5)
    assert [seen.samples(epoch) for epoch in range(5)] == [ALL_IDS] * 5
    seen.assert_independent_draws()
    assert (read.totals[1] - read.totals[0]) / size_of(paths) <= 0.27
    assert read.last / size_of(paths) <= 0.39  # 6 of each 16
