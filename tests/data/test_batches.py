import numpy as np
import pytest
import tensorflow as tf
from hypothesis import given
from hypothesis import strategies as st

from tests.support.errors import refused
from tfdist.data.batches import count_samples, divides_evenly, shard_bounds, take_shard, take_shards
from tfdist.errors import UnsupportedError


@pytest.mark.slow
@given(st.integers(0, 200), st.integers(1, 64))
def test_every_sample_has_one_replica_and_shards_differ_by_one(size, num_replicas):
    shards = [shard_bounds(size, replica, num_replicas) for replica in range(num_replicas)]
    assert [sample for start, end in shards for sample in range(start, end)] == list(range(size))
    lengths = [end - start for start, end in shards]
    assert max(lengths) - min(lengths) <= 1


@pytest.mark.slow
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


@pytest.mark.slow
def test_components_of_unknown_length_are_each_sharded_by_their_own():
    @tf.function(
        input_signature=[tf.TensorSpec([None, 2, 1]), tf.TensorSpec([None], tf.int64)],
        autograph=False,
    )
    def shard(x, y):
        shards = take_shards({"x": x, "y": y}, [0, 2, 3], 4)
        assert shards[1]["x"].shape.as_list() == [None, 2, 1]
        return shards, divides_evenly((x, y), 4)

    for rows, labels in [(8, 8), (8, 4), (8, 7), (10, 4), (3, 1), (0, 0)]:
        x = np.arange(2 * rows, dtype="float32").reshape(rows, 2, 1)
        y = np.arange(labels)
        shards, is_even = shard(x, y)
        assert bool(is_even) == (rows % 4 == labels % 4 == 0)
        for replica, part in zip([0, 2, 3], shards, strict=True):
            np.testing.assert_array_equal(part["x"], np.array_split(x, 4)[replica])
            np.testing.assert_array_equal(part["y"], np.array_split(y, 4)[replica])


def test_count_samples():
    assert int(count_samples({"a": tf.constant(1), "b": tf.zeros((3, 2))})) == 3
    assert int(count_samples(tf.sparse.from_dense(np.eye(5)))) == 5
    assert count_samples([tf.constant(1)]) is None


def test_an_unbatched_element_cannot_be_sharded():
    with refused(UnsupportedError, element_shapes={"a": tf.TensorShape([])}):
        take_shard({"a": tf.constant(1)}, 0, 2)
