"""Sparse gradients share their messages, and XLA compiles their update where shapes allow it."""

from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.step.plain_keras import assert_matches_plain_keras
from tests.support.harness import Layout, on_ranks
from tests.support.step.lookup_programs import batches, build, clipped_sgd, fit
from tests.support.xla.programs import recording
from tfdist._compat.keras_version import KERAS_3
from tfdist.comm.executor import Executor

SCATTERS = {"ResourceScatterAdd", "ResourceScatterSub", "UnsortedSegmentSum"}
# The shape of a row, the dtypes of values and indices, and each rank's indices.
TABLES = [
    ((2,), "float32", "int32", [[1, 1, 4], [], [0]]),
    ((3,), "float32", "int32", [[2], [3, 2], [tf.int32.min]]),
    ((2,), "float32", "int64", [[], [], [2**40, 3]]),
    ((2,), "float16", "int32", [[], [], []]),
    ((), "float32", "int32", [[0], [1], [0, 0]]),
    ((2,), "float32", "int32", [[3], [], [2, 1, 0, 4]]),
]


def slices(table, rank):
    row, dtype, index_dtype, indices = TABLES[table]
    values = np.random.default_rng([table, rank]).normal(size=(len(indices[rank]), *row))
    return values.astype(dtype), np.array(indices[rank], index_dtype)


def counting_gathers():
    return mock.patch.object(Executor, "all_gather", autospec=True, side_effect=Executor.all_gather)


def assert_gathered(strategy, num_buckets):
    def reduce():
        gradients = []
        for table, (row, *_) in enumerate(TABLES):
            values, indices = map(tf.constant, slices(table, strategy.rank))
            if strategy.rank == 1:  # ranks may know different static shapes
                values = tf.compat.v1.placeholder_with_default(values, [None] * values.shape.rank)
            gradients.append([tf.IndexedSlices(values, indices, tf.constant([5, *row]))])
        return strategy.extended.group.all_reduce(gradients, merges_slices=False)

    for run in (reduce, tf.function(reduce, autograph=False)):
        with counting_gathers() as gather:
            totals = run()
        assert gather.call_count == 2 * num_buckets
        for table, total in enumerate(totals):
            parts = [slices(table, rank) for rank in range(strategy.size)]
            values, indices = map(np.concatenate, zip(*parts, strict=True))
            np.testing.assert_array_equal(total.values, values, strict=True)
            # An invalid index need only stay invalid.
            np.testing.assert_array_equal(
                tf.maximum(total.indices, -1), np.maximum(indices, -1), strict=True
            )


@pytest.mark.slow
@on_ranks(Layout(3, 1, "mpi"), Layout(2, 1, "horovod"))
def test_tables_with_equal_rows_share_bounded_messages():
    assert_gathered(tfdist.HierarchicalStrategy(), num_buckets=4)
    assert_gathered(tfdist.HierarchicalStrategy(fusion_bytes=2**16), num_buckets=5)


def built_in():
    tokens = keras.Input((None,), dtype="int32")
    first, second = (keras.layers.Embedding(4, 2)(ids) for ids in (tokens, tokens // 2))
    return keras.Model(tokens, first - 2 * second)


def run(name):
    keras.utils.set_random_seed(0)
    model = built_in() if name == "built_in" else build(("per_sample", "tiled"))
    optimizer = "adam" if name == "built_in" else clipped_sgd()
    return {name: fit(model, optimizer, jit_compile=True)}


def scatters_outside_xla(traces):
    return bool(SCATTERS & traces.uncompiled())


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"), Layout(2, 2, "tensorflow"))
def test_the_update_of_a_global_batch_is_compiled():
    with recording() as traces, counting_gathers() as gather:
        assert_matches_plain_keras(run, "partitioned")
    # Keras 2's optimizers merge duplicates, which leaves a varying number of slices.
    assert scatters_outside_xla(traces) != KERAS_3
    rows = [call for call in gather.call_args_list if call.args[1].shape[1:] == [2]]
    assert len(rows) == len(traces)

    with recording() as traces:
        assert_matches_plain_keras(run, "built_in")
    assert scatters_outside_xla(traces) != KERAS_3


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_varying_number_of_slices_is_not_compiled():
    options = tf.data.Options()
    options.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.OFF
    data = batches().take(1)
    own = batches().skip(tfdist.distribute().rank).take(1).with_options(options)
    for model, optimizer, dataset in (
        (built_in(), "sgd", data),
        (built_in(), clipped_sgd(), own),
        (build(("deduplicated",)), clipped_sgd(), data),
    ):
        with recording() as traces:
            fit(model, optimizer, dataset, jit_compile=True)
        assert scatters_outside_xla(traces)
        compiled = {node.op for segment in traces.segments().values() for node in segment.node_def}
        assert not SCATTERS & compiled
