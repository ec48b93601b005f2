"""A layer that calls Python."""

import keras
import numpy as np
import pytest
import tensorflow as tf

if keras.__version__ < "3":
    pytest.skip(
        "Keras 2 has no 'auto', and compiles a single replica itself", allow_module_level=True
    )


class CallsPython(keras.layers.Layer):
    def call(self, x):
        return x * tf.reshape(tf.numpy_function(lambda: np.float32(2), [], tf.float32), [])

    def compute_output_shape(self, shape):
        return shape
