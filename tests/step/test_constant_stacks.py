"""A constant's stack may outlive the graph that it came from."""

import gc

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
