"""The serialization of tensors, which the results of steps and the state of callbacks may hold."""

import tensorflow as tf
from tensorflow.python.framework.ops import EagerTensor
from tensorflow.python.ops.resource_variable_ops import ResourceVariable

from tfdist.comm.serialization import Codec

TENSOR_CODECS = {
    "tensor": Codec(
        EagerTensor,
        lambda value: (value.numpy(), value.dtype.name),
        lambda value, dtype: tf.constant(value, dtype),
    ),
    "sparse": Codec(
        tf.SparseTensor,
        lambda value: (value.indices, value.values, value.dense_shape),
        tf.SparseTensor,
    ),
    "ragged": Codec(
        tf.RaggedTensor,
        lambda value: (value.values, value.row_splits, value.uniform_row_length),
        lambda values, splits, length: (
            tf.RaggedTensor.from_row_splits(values, splits)
            if length is None
            else tf.RaggedTensor.from_uniform_row_length(values, length, len(splits) - 1)
        ),
    ),
    "variable": Codec(
        ResourceVariable,
        lambda value: (value.read_value(), value.trainable),
        lambda value, trains: ResourceVariable(value, trains),
    ),
}
