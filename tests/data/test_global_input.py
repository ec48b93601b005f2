import os
import re
import threading
import weakref

import numpy as np
import pytest
import tensorflow as tf

from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tfdist import HierarchicalStrategy
from tfdist.cluster.topology import Topology
from tfdist.cluster.world import World
from tfdist.data.datasets.global_input import GlobalInput
from tfdist.errors import UsageError


def global_input(dataset, rank=0, size=1, num_local=1):
    return GlobalInput(
        dataset, World(rank, Topology(tuple(map(str, range(size))), (num_local,) * size))
    )


def read(source):
    """The elements without their fingerprints."""
    return [
        element[1] if source.elements == "fingerprinted shards" else element
        for element in source.dataset
    ]


@pytest.mark.parametrize(
    ("rank", "size", "num_local", "expected"),
    [
        (0, 1, 1, [[0, 1, 2, 3, 4, 5, 6, 7], [8, 9, 10]]),
        (1, 2, 1, [[4, 5, 6, 7], [10]]),
        (0, 1, 2, [([0, 1, 2, 3], [4, 5, 6, 7]), ([8, 9], [10])]),
        (1, 2, 2, [([4, 5], [6, 7]), ([10], [])]),  # the last two of four shards
        (0, 5, 1, [[0, 1], [8]]),
        (4, 5, 1, [[7], []]),
    ],
)
def test_shards_of_a_rank(rank, size, num_local, expected):
    shards = read(global_input(tf.data.Dataset.range(11).batch(8), rank, size, num_local))
    actual = [
        tuple(p.numpy().tolist() for p in e) if num_local > 1 else e.numpy().tolist()
        for e in shards
    ]
    assert actual == expected


@pytest.mark.slow
def test_nested_ragged_and_sparse_batches():
    ragged = tf.ragged.constant([[1], [2, 3], [], [4]])
    sparse = tf.sparse.from_dense(np.eye(4, dtype="float32"))
    batch = ({"dense": tf.reshape(tf.range(8), (4, 2)), "ragged": ragged}, sparse, tf.constant(7))
    ((features, label, scalar),) = read(
        global_input(tf.data.Dataset.from_tensors(batch), rank=1, size=2)
    )
    assert features["dense"].numpy().tolist() == [[4, 5], [6, 7]]
    assert features["ragged"].to_list() == [[], [4]]
    assert tf.sparse.to_dense(label).numpy().tolist() == [[0, 0, 1, 0], [0, 0, 0, 1]]
    assert scalar.numpy() == 7


def test_skip():
    left = global_input(tf.data.Dataset.range(11).batch(4), rank=1, size=2).skip(2)
    assert [shard.numpy().tolist() for shard in read(left)] == [[10]]


def test_batch_like_reads_only_for_unknown_shapes():
    read = []
    samples = tf.data.Dataset.range(4).map(
        lambda x: tf.py_function(lambda x: read.append(1) or x, [x], tf.int64)
    )
    known = samples.map(lambda x: {"a": tf.reshape(x, [1])}).batch(2)
    assert global_input(known).batch_like(may_read=True) == {
        "a": tf.TensorSpec([None, 1], tf.int64)
    }
    assert global_input(samples.batch(2)).batch_like(may_read=False).dtype == tf.int64
    assert not read
    assert global_input(samples.batch(2)).batch_like(may_read=True).shape == [2]
    assert len(read) == 2


def test_a_plain_map_is_parallelized_as_in_one_process():
    both = threading.Barrier(2, timeout=30)

    def load(index):
        if index < 2:
            both.wait()  # raises unless a second call runs beside this one
        return index

    samples = tf.data.Dataset.range(8).map(
        lambda index: tf.numpy_function(load, [index], tf.int64, stateful=False)
    )
    batches = HierarchicalStrategy(["CPU:0"]).experimental_distribute_dataset(samples.batch(4))
    assert [batch.numpy().tolist() for batch in batches] == [[0, 1, 2, 3], [4, 5, 6, 7]]


def test_an_iterator_that_is_slow_to_end_does_not_hold_up_the_next_epoch():
    may_end = threading.Event()
    has_ended = threading.Event()
    iterator = iter(
        HierarchicalStrategy(["CPU:0"]).experimental_distribute_dataset(
            tf.data.Dataset.range(8).batch(4)
        )
    )
    weakref.finalize(iterator._iterator, lambda: may_end.wait(30) and has_ended.set())
    del iterator
    may_end.set()
    assert has_ended.wait(30)


def test_all_epochs_read_one_dataset_since_tf_data_optimizes_each_new_one():
    batches = HierarchicalStrategy(["CPU:0"]).experimental_distribute_dataset(
        tf.data.Dataset.range(8).batch(4)
    )
    assert iter(batches)._iterator._dataset is iter(batches)._iterator._dataset


def test_a_tf_function_can_iterate_a_distributed_dataset_but_not_skip():
    batches = HierarchicalStrategy(["CPU:0"]).experimental_distribute_dataset(
        tf.data.Dataset.range(8).batch(4)
    )
    assert tf.function(lambda dataset: next(iter(dataset)))(batches).numpy().tolist() == [
        0,
        1,
        2,
        3,
    ]
    with refused(UsageError, steps=1):
        tf.function(lambda dataset: dataset.skip(1))(batches)


def test_strings_are_padded_to_the_longest_sample():
    tokens = tf.data.Dataset.range(4).map(lambda count: tf.fill([count], "word"))
    source = global_input(tokens.padded_batch(4, padding_values="?"), size=2)
    assert source.padding == ((b"?", (1,)),)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_the_advice_for_a_cache_after_list_files_works():
    for number in range(4):
        tf.io.write_file(f"{os.getpid()}/{number}.txt", "text")

    def explained(**arguments):
        files = tf.data.Dataset.list_files(f"{os.getpid()}/*.txt", **arguments)
        return strategy.explain_input(files.map(tf.io.read_file).cache().batch(2))

    strategy = HierarchicalStrategy()
    assert "`list_files` shuffles by default" in explained()
    assert re.search(r"^map +its own", explained(shuffle=False), re.MULTILINE)
