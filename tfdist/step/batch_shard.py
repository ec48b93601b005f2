"""What part of a batch a replica has."""

from __future__ import annotations

from typing import Any

import tensorflow as tf

from tfdist.comm.tensors import scale
from tfdist.dataflow.dependence import Dependence
from tfdist.dataflow.operations import label, label_of

_SMALL = 2**14
"""Elements that are multiplied in less time than a condition takes."""


class BatchShard(int):
    """The number of replicas, in a step whose batch may not be divided evenly.

    Users who follow TensorFlow's guide divide a replica's mean loss by the number of replicas R, since gradients are summed. That
    weights each row the same only if every replica has as many rows as any other. A replica with n of the batch's N rows must
    divide by N/n instead: then the sum over replicas is the mean over the batch, and regularisation counts once.

    So it is R, but where a tensor with fractions is divided by it, or multiplied, it is N/n.

    Attributes:
        share: n/N.
        has_samples: Whether n is above 0: True where every batch has as many rows, else a tensor.
    """

    share: Any
    has_samples: Any

    @classmethod
    def make(cls, replicas: int, rows: Any, total_rows: Any) -> BatchShard:
        part = cls.of_share(replicas, tf.math.divide_no_nan(tf.cast(rows, tf.float32), tf.cast(total_rows, tf.float32)))
        label(part.share, Dependence(degree=1))
        part.has_samples = bool(tf.get_static_value(rows)) or part.has_samples
        return part

    @classmethod
    def of_share(cls, replicas: int, share: Any) -> BatchShard:
        part = cls(replicas)
        part.share, part.has_samples = share, share > 0
        return part

    def __tf_tensor__(self, dtype: Any = None, name: str | None = None) -> Any:
        dtype = tf.as_dtype(dtype or tf.float32)  # who divides a loss by it does not say of what type it must be
        if not dtype.is_floating:
            return tf.constant(int(self), dtype)
        tensor = tf.cast(tf.math.reciprocal_no_nan(self.share), dtype)
        label(tensor, Dependence(degree=-(label_of(self.share) or Dependence()).degree))
        return tensor


def zero_if_empty(gradient: Any, part: BatchShard) -> Any:
    """A replica without rows has the gradient 0, or NaN where a layer took the mean of its rows."""
    if part.has_samples is True or isinstance(gradient, tf.IndexedSlices) or not gradient.dtype.is_floating:
        return gradient
    if tf.executing_eagerly():
        return gradient if part.has_samples else tf.zeros_like(gradient)
    if (gradient.shape.num_elements() or _SMALL + 1) <= _SMALL:
        return scale(gradient, part.has_samples)
    # A condition, not a product, for what is large: replicas without rows are rare.
    # What `tf.cond` becomes when it runs, without two functions to trace for each of a model's gradients.
    without, with_rows = tf.raw_ops.Switch(data=gradient, pred=part.has_samples)
    return tf.raw_ops.Merge(inputs=[tf.raw_ops.ZerosLike(x=without), with_rows])[0]
