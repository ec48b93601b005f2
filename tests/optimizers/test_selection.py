import numpy as np
import pytest
import tensorflow as tf
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.errors import refused
from tfdist.errors import UnsupportedError
from tfdist.optimizers.selection import join, sample_of, select, select_padded, split


def chosen(values, density, offset=0, sparsity=None):
    values = np.asarray(values, np.float32)
    return select(
        tf.constant(values), tf.constant(density), sparsity or 1 - density, tf.constant(offset)
    ).numpy()


@pytest.mark.parametrize("density", [0.001, 0.01, 0.25])
@pytest.mark.parametrize("offset", [0, 7, 12345])
def test_about_as_many_as_were_asked_for_and_the_largest(density, offset):
    values = np.random.default_rng(0).normal(size=200_000)
    indices = chosen(values, density, offset, sparsity=0.999)
    assert 0.5 * density * values.size <= indices.size <= 1.3 * density * values.size + 1
    assert len(set(indices)) == indices.size
    left = np.delete(np.abs(values), indices)
    assert np.abs(values[indices]).min() >= left.max() - 1e-6


def test_a_sample_that_misleads_does_not_send_more_than_was_asked_for():
    values = np.ones(100_000)
    values[::1001] = 0.5
    # All are equal: the threshold lets everything through.
    assert chosen(values, 0.001).size in (100, 101)


def test_every_position_is_sampled_in_turn():
    """A window at the array's beginning, where values are larger, would always ask for too few."""
    values = np.random.default_rng(0).normal(size=100_000)
    values[:40_000] *= 10
    sizes = [chosen(values, 0.001, offset).size for offset in range(8)]
    assert min(sizes) < 70
    assert max(sizes) >= 100


def test_zeros_are_not_sent():
    assert chosen(np.zeros(1000), 0.5).size == 0
    values = np.zeros(1000)
    values[3] = -1e-30
    assert chosen(values, 0.5).tolist() == [3]


def test_nan_is_sent():
    values = np.random.default_rng(0).normal(size=1000)
    values[[5, 77]] = np.nan, np.inf
    assert {5, 77} <= set(chosen(values, 0.1))
    assert np.isnan(chosen([np.nan] * 50, 0.1)).sum() == 0  # indices, not values
    assert chosen([np.nan] * 50, 0.1).size == 5


@pytest.mark.slow
@given(
    st.lists(st.lists(st.integers(0, 9), unique=True, max_size=10), min_size=1, max_size=4),
    st.booleans(),
)
@settings(deadline=None, max_examples=30)
def test_message_round_trip(indices, half):
    """Also several that follow one another, as from several ranks, and with arrays from which
    nothing is sent.
    """
    lengths = [10] * len(indices)
    dtype = tf.float16 if half else tf.float32
    pairs = [
        (
            tf.constant(sorted(selected), tf.int32),
            tf.cast(tf.constant(selected, tf.float32) / 8, dtype),
        )
        for selected in indices
    ]
    message = join(pairs, lengths)
    assert message.shape[1] == dtype.size + 4
    received = split(tf.concat([message, message], 0), dtype, lengths)
    for (sent_indices, sent_values), (got_indices, got_values) in zip(pairs, received, strict=True):
        np.testing.assert_array_equal(got_indices, np.tile(sent_indices, 2))
        np.testing.assert_array_equal(got_values, np.tile(tf.cast(sent_values, tf.float32), 2))


def test_more_elements_than_indices_can_count():
    with refused(UnsupportedError, elements=4 * 10**9):
        join([(tf.zeros(0, tf.int32), tf.zeros(0))] * 2, [2 * 10**9] * 2)


@pytest.mark.parametrize("length", [1, 2, 999, 10_000, 16_384, 2_359_296])
@pytest.mark.parametrize("sparsity", [0.0, 0.75, 0.999])
def test_a_sample_fits_into_the_array(length, sparsity):
    count, stride = sample_of(length, sparsity)
    assert stride % 2 == 1
    assert 1 <= count <= length
    assert (stride - 1) + stride * (count - 1) < length  # from any offset below the stride
    assert count == length or count * (1 - sparsity) >= 39.99


@pytest.mark.slow(except_for=["0.001-400000"])
@pytest.mark.parametrize("offset", [0, 3, 400_000])
@pytest.mark.parametrize("density", [0.001, 0.25, 0.9])
def test_the_padded_selection_is_the_same(density, offset):
    normal = np.random.default_rng(offset).normal(size=100_000).astype("float32")
    for values in (normal, normal.round(), normal * (normal > 3.5), 0 * normal):
        indices, is_selected = select_padded(
            tf.constant(values), tf.constant(density), 1 - density, tf.constant(offset, tf.int64)
        )
        assert sorted(indices[is_selected].numpy()) == sorted(chosen(values, density, offset))
    normal[5] = np.nan
    indices, is_selected = select_padded(
        tf.constant(normal), tf.constant(density), 1 - density, tf.constant(offset, tf.int64)
    )
    assert 5 in indices[is_selected].numpy()
