"""The replicas' terms of a sparse all-reduce inside XLA add up to the gradient."""

import numpy as np
import pytest
import tensorflow as tf

from tfdist.comm.in_xla import sparse

NUM_ROWS = 6


@pytest.mark.slow
@pytest.mark.parametrize(
    "shards", [[[4, 1], [], [1, 2]], [[5, 0, 0, 3], [9, 1, 2, 4, 5]], [[2, 2, 2, 2], [2, 2, 2]]]
)
def test_slices_are_added_by_index_within_the_size_of_the_table(shards):
    indices = np.concatenate(shards).astype("int64")
    rows = np.random.default_rng(0).normal(size=(len(indices), 2))
    total = 0
    start = 0
    for shard in shards:
        end = start + len(shard)
        own = tf.IndexedSlices(
            *map(tf.constant, (rows[start:end], indices[start:end], [NUM_ROWS, 2]))
        )
        padding = sparse._Padding(start, len(indices) - end)
        compiled = tf.function(sparse._added_by_index, jit_compile=True, autograph=False)
        term = compiled(own, padding, tf.constant(indices))
        total += term.values.numpy()
        start = end

    is_valid = indices < NUM_ROWS
    assert len(total) == min(len(indices), NUM_ROWS)
    assert set(term.indices.numpy()) == set(indices[is_valid])
    actual, expected = np.zeros((2, NUM_ROWS, 2))
    np.add.at(actual, term.indices, total)
    np.add.at(expected, indices[is_valid], rows[is_valid])
    np.testing.assert_allclose(actual, expected)
