"""A replica's shard of the global batch."""

from __future__ import annotations

import tensorflow as tf

from tfdist.comm.tensors import Gradient, scale
from tfdist.dataflow.dependence import Dependence
from tfdist.dataflow.operations import label, label_of
from tfdist.xla.scopes import is_compiled

_SMALL = 2**14
"""Up to this many elements, a product is faster than a condition."""


class BatchShard(int):
    """The number of replicas, in a step whose batch may not be divided evenly.

    Users who follow TensorFlow's guide divide a replica's mean loss by the number of replicas R, since gradients are summed. That
    weights samples equally only if all shards are equal. A replica with n of the batch's N samples must divide by N/n instead:
    then the sum over replicas is the mean over the batch, and regularization counts once.

    So it is R as an integer, and N/n when it is converted to a floating-point tensor.

    Attributes:
        share: n/N.
        has_samples: Whether n is above 0: True if that is known statically, else a tensor.
    """

    share: tf.Tensor
    has_samples: bool | tf.Tensor

    @classmethod
    def create(cls, replicas: int, samples: tf.Tensor, total: tf.Tensor, is_nonempty: bool) -> BatchShard:
        shard = cls.of_share(replicas, tf.math.divide_no_nan(tf.cast(samples, tf.float32), tf.cast(total, tf.float32)))
        label(shard.share, Dependence(degree=1))
        shard.has_samples = is_nonempty or shard.has_samples
        return shard

    @classmethod
    def of_share(cls, replicas: int, share: tf.Tensor) -> BatchShard:
        shard = cls(replicas)
        shard.share, shard.has_samples = share, share > 0
        return shard

    def __tf_tensor__(self, dtype: tf.DType | None = None, name: str | None = None) -> tf.Tensor:
        dtype = tf.as_dtype(dtype or tf.float32)  # a division does not pass the dtype that it needs
        if not dtype.is_floating:
            return tf.constant(int(self), dtype)
        tensor = tf.cast(tf.math.reciprocal_no_nan(self.share), dtype)
        label(tensor, Dependence(degree=-(label_of(self.share) or Dependence()).degree))
        return tensor


def zero_if_empty(gradient: Gradient, shard: BatchShard, *, may_branch: bool = True) -> Gradient:
    """Zeroes the gradient of a replica without samples, which is NaN where a layer took the mean of an empty shard."""
    if shard.has_samples is True or isinstance(gradient, tf.IndexedSlices) or not gradient.dtype.is_floating:
        return gradient
    if tf.executing_eagerly():
        return gradient if shard.has_samples else tf.zeros_like(gradient)
    if not may_branch or is_compiled() or (gradient.shape.num_elements() or _SMALL + 1) <= _SMALL:  # XLA fuses the product
        return scale(gradient, shard.has_samples)
    # What `tf.cond` is lowered to, without two functions to trace for each gradient. Replicas without samples are rare.
    without, with_samples = tf.raw_ops.Switch(data=gradient, pred=shard.has_samples)
    return tf.raw_ops.Merge(inputs=[tf.raw_ops.ZerosLike(x=without), with_samples])[0]
