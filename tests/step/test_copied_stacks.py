"""A copied operation keeps its stack trace only if an error can name it."""

import pytest
import tensorflow as tf

from tfdist.graph.copying import create_like


def users_cast(labels):
    return tf.cast(labels, tf.float32)


def test_the_error_of_a_copy_names_the_users_line():
    with tf.Graph().as_default():
        original = users_cast(tf.constant(["cat"])).op

    @tf.function(autograph=False)
    def copied(labels):
        return create_like(original, [labels]).outputs[0]

    with pytest.raises(tf.errors.UnimplementedError, match="in users_cast"):
        copied(tf.constant(["dog"]))


def test_a_constant_is_copied_without_its_stack_unless_asked():
    with tf.Graph().as_default():
        constant = tf.constant(1.0).op
        assert create_like(constant, []).traceback is None
        assert create_like(constant, [], always_with_stack=True).traceback is not None
