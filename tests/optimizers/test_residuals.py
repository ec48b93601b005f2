import numpy as np
import pytest
import tensorflow as tf

from tfdist.optimizers.residuals import Residual, subtract_at


def is_read_without_a_copy(variable):
    return np.shares_memory(*(np.asarray(memoryview(variable.read_value())) for _ in range(2)))


@pytest.mark.parametrize("shape", [(60,), (5, 12), (3, 1, 4, 5)])
def test_values_are_subtracted_at_flat_indices(shape):
    indices = np.array([0, 7, 59, 7, 23], np.int32)
    weights = tf.Variable(tf.zeros(shape))
    tf.function(subtract_at, autograph=False)(weights, indices, tf.range(1.0, 6.0))
    np.testing.assert_array_equal(weights.numpy().ravel(), -np.bincount(indices, np.arange(1, 6)))
    assert is_read_without_a_copy(weights)


def test_taking_elements_does_not_make_later_reads_copy():
    residual = Residual(tf.Variable(tf.range(60.0)), tf.Variable(tf.ones(60)), 2.0)
    sent = tf.function(
        lambda: residual.take(tf.constant([3, 5]), tf.constant(True), tf.float32), autograph=False
    )()
    assert sent.numpy().tolist() == [5, 7]
    assert is_read_without_a_copy(residual.values)
    assert is_read_without_a_copy(residual.velocity)
