import numpy as np
import tensorflow as tf
from hypothesis import given
from hypothesis import strategies as st

from tfdist.data.batches import count_samples, replica_rows


@given(st.integers(0, 200), st.integers(1, 64))
def test_every_row_has_one_replica_and_parts_differ_by_one(rows, num_replicas):
    parts = [replica_rows(rows, replica, num_replicas) for replica in range(num_replicas)]
    assert [row for start, end in parts for row in range(start, end)] == list(range(rows))
    lengths = [end - start for start, end in parts]
    assert max(lengths) - min(lengths) <= 1


@given(st.integers(0, 200), st.integers(1, 64))
def test_no_part_of_a_smaller_batch_is_larger(rows, num_replicas):
    """What a rank maps is batched by its part of a full batch: a short one would be cut in two."""
    for replica in range(num_replicas):
        (start, end), (first, last) = (replica_rows(each, replica, num_replicas) for each in (rows, rows + 1))
        assert end - start <= last - first


def test_count_rows():
    assert int(count_samples({"a": tf.constant(1), "b": tf.zeros((3, 2))})) == 3
    assert int(count_samples(tf.sparse.from_dense(np.eye(5)))) == 5
    assert count_samples([tf.constant(1)]) is None
