import numpy as np
import tensorflow as tf
from hypothesis import given
from hypothesis import strategies as st

from tests.errors import refused
from tfdist.data.batches import count_samples, shard_bounds, take_shard
from tfdist.errors import UnsupportedError


@given(st.integers(0, 200), st.integers(1, 64))
def test_every_sample_has_one_replica_and_shards_differ_by_one(size, num_replicas):
    shards = [shard_bounds(size, replica, num_replicas) for replica in range(num_replicas)]
    assert [sample for start, end in shards for sample in range(start, end)] == list(range(size))
    lengths = [end - start for start, end in shards]
    assert max(lengths) - min(lengths) <= 1


@given(st.integers(0, 200), st.integers(1, 64))
def test_no_shard_of_a_smaller_batch_is_larger(size, num_replicas):
    """A rank batches its mapped samples by its shard of a full batch: a larger shard would be cut
    in two.
    """
    for replica in range(num_replicas):
        (start, end), (first, last) = (
            shard_bounds(batch_size, replica, num_replicas) for batch_size in (size, size + 1)
        )
        assert end - start <= last - first


def test_count_samples():
    assert int(count_samples({"a": tf.constant(1), "b": tf.zeros((3, 2))})) == 3
    assert int(count_samples(tf.sparse.from_dense(np.eye(5)))) == 5
    assert count_samples([tf.constant(1)]) is None


def test_an_unbatched_element_cannot_be_sharded():
    with refused(UnsupportedError, element_shapes={"a": tf.TensorShape([])}):
        take_shard({"a": tf.constant(1)}, 0, 2)
