"""A constant's stack is read only on demand, and may outlive the function that it came from."""

import gc
from unittest import mock

import pytest
import tensorflow as tf

from tfdist.step.agreement.constants import constants_of


@pytest.mark.essential
@pytest.mark.every_stack
def test_a_constant_owns_its_stack():
    with tf.Graph().as_default():
        op = tf.square(2.0).op.inputs[0].op
    (constant,) = constants_of([op], with_integers=False)
    assert constant.stack is not op.traceback
    del op
    gc.collect()
    assert __file__ in [frame.filename for frame in constant.stack]


@pytest.mark.every_stack
def test_a_stack_outlives_its_deleted_function():
    function = tf.function(lambda x: 2.0 * x).get_concrete_function(tf.TensorSpec([]))
    (constant,) = constants_of(function.graph.get_operations(), with_integers=False)
    del function
    gc.collect()
    tf.function(lambda x: 3.0 * x).get_concrete_function(tf.TensorSpec([]))  # reuses freed memory
    assert __file__ in [frame.filename for frame in constant.stack]


def test_summarizing_constants_reads_no_stack():
    """TensorFlow keeps the frames of a stack that was read: hundreds of MB for a deep model."""
    with tf.Graph().as_default():
        op = tf.square(2.0).op.inputs[0].op
    with mock.patch.object(tf.Operation, "traceback", new_callable=mock.PropertyMock) as traceback:
        assert len(constants_of([op], with_integers=False)) == 1
    traceback.assert_not_called()
