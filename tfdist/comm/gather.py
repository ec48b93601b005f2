"""All-gathers dense, ragged and sparse tensors along their batch axis."""

from collections.abc import Callable, Sequence
from typing import TypeAlias

import tensorflow as tf

Samples: TypeAlias = tf.Tensor | tf.RaggedTensor | tf.SparseTensor
Gather = Callable[[tf.Tensor], tf.Tensor]


def gather_samples(copies: Sequence[Samples], gather: Gather) -> Samples:
    """Concatenates the tensors of this rank's replicas, then those of all ranks.

    This is a collective: every rank must call it. `gather` all-gathers a dense tensor.
    """
    if isinstance(copies[0], tf.SparseTensor):
        return _sparse(tf.sparse.concat(0, list(copies), expand_nonconcat_dims=True), gather)
    return _dense_or_ragged(tf.concat(list(copies), 0), gather)


def _dense_or_ragged(
    local: tf.Tensor | tf.RaggedTensor, gather: Gather
) -> tf.Tensor | tf.RaggedTensor:
    if isinstance(local, tf.RaggedTensor):
        values = _dense_or_ragged(local.values, gather)
        lengths = _dense_or_ragged(local.row_lengths(), gather)
        if local.uniform_row_length is not None:
            return tf.RaggedTensor.from_uniform_row_length(
                values, local.uniform_row_length, tf.size(lengths), validate=False
            )
        return tf.RaggedTensor.from_row_lengths(values, lengths, validate=False)
    if local.dtype.is_bool:
        gathered = tf.cast(gather(tf.cast(local, tf.uint8)), tf.bool)
    else:
        gathered = gather(local)
    if local.shape.rank:
        gathered.set_shape([None, *local.shape[1:]])
    return gathered


def _sparse(local: tf.SparseTensor, gather: Gather) -> tf.SparseTensor:
    # Each rank's shape, and its number of values.
    own_sizes = tf.concat([local.dense_shape, tf.shape(local.values, tf.int64)], 0)
    sizes = _dense_or_ragged(own_sizes[None], gather)
    shapes = sizes[:, :-1]
    counts = sizes[:, -1]
    indices = _dense_or_ragged(local.indices, gather)
    offsets = tf.repeat(tf.cumsum(shapes[:, 0], exclusive=True), counts)
    indices = tf.concat([indices[:, :1] + offsets[:, None], indices[:, 1:]], 1)
    shape = tf.concat([tf.reduce_sum(shapes[:, :1], 0), tf.reduce_max(shapes[:, 1:], 0)], 0)
    return tf.SparseTensor(indices, _dense_or_ragged(local.values, gather), shape)
