"""Masks and positions along the batch axis are applied to shards, and give the global result."""

import numpy as np
import pytest
import tensorflow as tf

from tests.spmd.comparison import assert_equal_on_shards
from tests.spmd.simulation import run_partitioned

WEIGHTS = np.linspace(-1, 1, 16, dtype="float32").reshape(4, 4)
IGNORED = -100


def masked_language_model(x, labels):
    logits = tf.boolean_mask(x, labels != IGNORED) @ WEIGHTS
    targets = labels[labels != IGNORED]
    return tf.reduce_mean(tf.nn.sparse_softmax_cross_entropy_with_logits(targets, logits))


def by_coordinates(x, labels):
    return tf.reduce_sum(tf.gather_nd(x, tf.where(labels >= 0)) ** 2, 0)


def weighted_by_position(x, labels):
    positions = tf.where(labels[:, 0] >= 0)
    rows = tf.gather_nd(x[:, 0], positions)
    order = tf.range(tf.shape(rows)[0])[:, None]
    return tf.reduce_sum(rows * tf.cast(positions, x.dtype) * tf.cast(order + 1, x.dtype))


def masked_twice(x, labels):
    rows = x[labels >= 0]
    return tf.reduce_sum(rows[rows[:, 0] > 0] ** 2)


def last_token(x, labels):
    coordinates = tf.stack([tf.range(tf.shape(x)[0]), labels[:, 1] % 3], 1)
    return tf.gather_nd(x, coordinates) ** 2


def nothing_selected(x, labels):
    logits = x[labels > 9] @ WEIGHTS
    losses = tf.nn.sparse_softmax_cross_entropy_with_logits(labels[labels > 9] - 10, logits)
    is_undefined = tf.math.is_nan(tf.reduce_mean(losses))
    return tf.reduce_sum(losses) + x[:, 0, 0] * tf.cast(is_undefined, x.dtype)


def untracked_positions(x, labels):
    positions = tf.where(labels[:, 0] != IGNORED)[:, 0]
    targets = tf.gather(labels[:, 0], positions)
    return tf.nn.sparse_softmax_cross_entropy_with_logits(targets, tf.gather(x[:, 0], positions))


def one_row_broadcast(x, labels):
    first = x[:, 0, 0]
    return x[first == tf.reduce_max(first)] * x


def different_masks(x, labels):
    mask = labels[:, 0] >= 0
    return x[mask] * x[tf.roll(mask, 1, 0) & (x[:, 0, 0] < 99)]


def neighbors(x, labels):
    return tf.gather(x, tf.maximum(tf.where(labels[:, 0] >= 0)[:, 0] - 1, 0))


def positions_in_second_column(x, labels):
    similarities = tf.matmul(x[:, 0], x[:, 1], transpose_b=True)
    return tf.gather_nd(similarities, tf.stack([labels[:, 1] % 2, tf.range(tf.shape(x)[0])], 1))


def sorted_selection(x, labels):
    return tf.sort(x[labels >= 0][:, 0])


def batch(size):
    """Returns samples of which the first replica's are all masked out."""
    rng = np.random.default_rng(size)
    labels = rng.integers(0, 4, (size, 3), "int32")
    labels[: size // 2] = IGNORED
    labels[-1, 2] = IGNORED
    return [rng.normal(size=(size, 3, 4)).astype("float32"), labels]


ON_SHARDS = [
    masked_language_model,
    by_coordinates,
    weighted_by_position,
    masked_twice,
    last_token,
    nothing_selected,
]
ACROSS_SHARDS = [
    one_row_broadcast,
    different_masks,
    neighbors,
    untracked_positions,
    positions_in_second_column,
    sorted_selection,
]


@pytest.mark.slow(except_for=["last_token-2", "masked_language_model-7", "one_row_broadcast-7"])
@pytest.mark.parametrize("size", [7, 2])
@pytest.mark.parametrize("function", ON_SHARDS + ACROSS_SHARDS)
def test_values_and_gradients(function, size):
    plan = assert_equal_on_shards(function, batch(size))
    assert bool(plan.gathers) == (function in ACROSS_SHARDS), plan.gathers


@pytest.mark.slow
@pytest.mark.parametrize("shapes", [{"dynamic_axes": [1]}, {"static": True}], ids=str)
def test_dynamic_sequence_length_and_static_batch_size(shapes):
    def gradient(x, labels):
        with tf.GradientTape() as tape:
            tape.watch(x)
            loss = masked_language_model(x, labels)
        return tape.gradient(loss, x)

    result, plan = run_partitioned(gradient, batch(7), **shapes)
    np.testing.assert_allclose(result, gradient(*map(tf.constant, batch(7))), atol=1e-6)
    assert not plan.gathers
