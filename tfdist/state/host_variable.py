"""Host variables, which no strategy mirrors."""

import tensorflow as tf
from tensorflow.python.ops import resource_variable_ops


def host_variable(value: object, dtype: tf.DType) -> tf.Variable:
    """Creates a single variable on the CPU, also in a strategy's scope or while tracing; a dataset can read it."""
    with tf.init_scope(), tf.device("CPU:0"):
        return resource_variable_ops.ResourceVariable(value, dtype=dtype, trainable=False)
