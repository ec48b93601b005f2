"""What part of a batch a replica has."""

from __future__ import annotations

from typing import Any

import tensorflow as tf

from tfdist.dataflow.dependence import Dependence
from tfdist.dataflow.operations import label, label_of


class BatchPart(int):
    """The number of replicas, in a step whose batch may not be divided evenly.

    Users who follow TensorFlow's guide divide a replica's mean loss by the number of replicas R, since gradients are summed. That
    weights each row the same only if every replica has as many rows as any other. A replica with n of the batch's N rows must
    divide by N/n instead: then the sum over replicas is the mean over the batch, and regularisation counts once.

    So it is R, but where a tensor with fractions is divided by it, or multiplied, it is N/n.

    Attributes:
        share: n/N.
        has_rows: Whether n is above 0: True where every batch has as many rows, else a tensor.
    """

    share: Any
    has_rows: Any

    @classmethod
    def make(cls, replicas: int, rows: Any, total_rows: Any) -> BatchPart:
        part = cls.of_share(replicas, tf.math.divide_no_nan(tf.cast(rows, tf.float32), tf.cast(total_rows, tf.float32)))
        label(part.share, Dependence(degree=1))
        part.has_rows = bool(tf.get_static_value(rows)) or part.has_rows
        return part

    @classmethod
    def of_share(cls, replicas: int, share: Any) -> BatchPart:
        part = cls(replicas)
        part.share, part.has_rows = share, share > 0
        return part

    def __tf_tensor__(self, dtype: Any = None, name: str | None = None) -> Any:
        dtype = tf.as_dtype(dtype or tf.float32)  # who divides a loss by it does not say of what type it must be
        if not dtype.is_floating:
            return tf.constant(int(self), dtype)
        tensor = tf.cast(tf.math.reciprocal_no_nan(self.share), dtype)
        label(tensor, Dependence(degree=-(label_of(self.share) or Dependence()).degree))
        return tensor
