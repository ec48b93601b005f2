"""A replica's shard of the global batch."""

from __future__ import annotations

import tensorflow as tf

from tfdist.comm.tensors import Gradient, scale
from tfdist.data.batches import first_rows, is_batched
from tfdist.xla.scopes import is_compiled, outside_xla

_SMALL = 2**14
"""Up to this many elements, a product is faster than a condition."""


class BatchShard(int):
    """The number of replicas, in a step whose batch may not be divided evenly.

    Users who follow TensorFlow's guide divide a replica's mean loss by the number of replicas R,
    since gradients are summed. That weights samples equally only if all shards are equal. A replica
    with n of the batch's N samples must divide by N/n instead: then the sum over replicas is the
    mean over the batch, and regularization counts once.

    So it is R as an integer, and N/n when it is converted to a floating-point tensor.

    Attributes:
        share: n/N.
        has_samples: Whether n is above 0: True if that is known statically, else a tensor.
        is_filled: Whether the replica is certain to compute on a sample, if only on a dummy; see
            `tfdist.step.empty_shards`.
    """

    share: tf.Tensor
    has_samples: bool | tf.Tensor
    is_filled = False
    _max_rows: tf.Tensor | None = None

    @classmethod
    def create(
        cls,
        replicas: int,
        samples: tf.Tensor,
        total: tf.Tensor,
        is_nonempty: bool,
        gpu: str | None = None,
    ) -> BatchShard:
        """Creates the shard of a replica that has `samples` of the batch's `total` samples.

        If `gpu` is given, the `share` tensor is placed on that GPU.
        """
        shard = cls.of_share(
            replicas,
            tf.math.divide_no_nan(tf.cast(samples, tf.float32), tf.cast(total, tf.float32)),
        )
        if gpu is not None:
            shard.share = _passed_to(gpu, shard.share)
        if is_nonempty:
            shard.has_samples = True
        return shard

    @classmethod
    def of_share(cls, replicas: int, share: tf.Tensor) -> BatchShard:
        shard = cls(replicas)
        shard.share = share
        shard.has_samples = share > 0
        return shard

    def expect_dummy(self, is_empty: tf.Tensor, *, is_certain: bool) -> None:
        """Declares that the replica computes on a dummy sample if it has none."""
        self.is_filled = is_certain
        with outside_xla(), tf.device("CPU:0"):
            self._max_rows = tf.where(is_empty, 0, tf.int32.max)

    @property
    def may_have_dummy(self) -> bool:
        return self._max_rows is not None

    def drop_dummy(self, samples: tf.Tensor) -> tf.Tensor:
        """Removes the dummy sample, if any, from a batched dense, ragged or sparse tensor."""
        if self._max_rows is None or not is_batched(samples):
            return samples
        with outside_xla():
            return first_rows(samples, self._max_rows)

    def mask_dummy(self, value: Gradient, neutral: float = 0) -> Gradient:
        """Replaces a term of a reduction by `neutral` if it comes from a dummy sample."""
        if not self.may_have_dummy:
            return value
        if isinstance(value, tf.IndexedSlices):
            return tf.IndexedSlices(
                self.mask_dummy(value.values, neutral), value.indices, value.dense_shape
            )
        return tf.where(self.has_samples, value, tf.constant(neutral, value.dtype))

    def __tf_tensor__(self, dtype: tf.DType | None = None, name: str | None = None) -> tf.Tensor:
        dtype = tf.as_dtype(dtype or tf.float32)  # a division does not pass the dtype that it needs
        if not dtype.is_floating:
            return tf.constant(int(self), dtype)
        return tf.cast(tf.math.reciprocal_no_nan(self.share), dtype)


def _passed_to(gpu: str, share: tf.Tensor) -> tf.Tensor:
    """Returns `share`, a number from 0 to 1, as a tensor on a GPU.

    A copy would make the host wait. A `Range` of one element needs no copy, since its start is
    passed as an argument of its kernel.
    """
    with outside_xla():
        with tf.device("CPU:0"):
            limit = tf.constant(2.0)
        with tf.device(gpu):
            return tf.reshape(tf.raw_ops.Range(start=share, limit=limit, delta=limit), [])


def zero_if_empty(gradient: Gradient, shard: BatchShard, *, may_branch: bool = True) -> Gradient:
    """Zeroes the gradient of a replica without samples.

    That gradient comes from a dummy sample, or is NaN after a mean over an empty batch.
    """
    if shard.has_samples is True:
        return gradient
    if isinstance(gradient, tf.IndexedSlices) or gradient.dtype.is_complex:
        return shard.mask_dummy(gradient)
    if not gradient.dtype.is_floating:
        return gradient
    if tf.executing_eagerly():
        return gradient if shard.has_samples else tf.zeros_like(gradient)
    # XLA fuses the product.
    if not may_branch or is_compiled() or (gradient.shape.num_elements() or _SMALL + 1) <= _SMALL:
        return scale(gradient, shard.has_samples)
    # What `tf.cond` is lowered to, without two functions to trace for each gradient. Replicas
    # without samples are rare.
    without, with_samples = tf.raw_ops.Switch(data=gradient, pred=shard.has_samples)
    return tf.raw_ops.Merge(inputs=[tf.raw_ops.ZerosLike(x=without), with_samples])[0]
