"""A small eager tensor that a step captures is both a constant and an input of its graph."""

import pytest
import tensorflow as tf

from tfdist.xla.compiler import run_compiled


@pytest.mark.essential
def test_a_captured_tensor_is_compiled():
    """`Normalization`, and so EfficientNet, captures its mean in this way."""
    mean = tf.constant([[1.0, 2.0]])

    @tf.function(autograph=False)
    def center(x):
        return run_compiled(lambda: tf.subtract(x, mean), ["CPU:0"], True, pytest.fail)

    assert center(tf.ones([2, 2])).numpy().tolist() == [[0, -1], [0, -1]]
