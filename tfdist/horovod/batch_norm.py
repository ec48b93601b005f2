"""Batch normalization over all ranks."""

import tensorflow as tf
from tensorflow.python.saved_model import save_context

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist.errors import InvalidArgumentError
from tfdist.horovod.job import current_job
from tfdist.horovod.options import Average
from tfdist.horovod.primitives import all_reduce


@keras.saving.register_keras_serializable(package="tfdist")
class SyncBatchNormalization(keras.layers.BatchNormalization):
    """Keras's `BatchNormalization`, which trains with the mean and variance of all ranks.

    Each call in training is a collective. As in Horovod, all ranks have the same weight, whatever
    the sizes of their batches.

    Args:
        fused: Must be False.
        **kwargs: Those of `BatchNormalization`.

    Example:
        >>> import tfdist.horovod.tensorflow as hvd
        >>> hvd.init()
        >>> layer = hvd.SyncBatchNormalization(epsilon=1e-9)
        >>> layer(tf.constant([[1.0], [3.0]]), training=True).numpy().round().tolist()
        [[-1.0], [1.0]]
        >>> hvd.shutdown()
    """

    def __init__(self, fused: bool = False, **kwargs: object) -> None:
        if fused is not False:
            raise InvalidArgumentError(
                "The fused kernel cannot use the statistics of other ranks. Leave `fused` out.",
                fused=fused,
            )
        super().__init__(**kwargs, **({} if KERAS_3 else {"fused": False}))

    @tf.autograph.experimental.do_not_convert
    def _moments(self, *args: object, **kwargs: object) -> tuple[tf.Tensor, tf.Tensor]:
        own_mean, own_variance = super()._moments(*args, **kwargs)
        # Keras 2 also traces training for a SavedModel, which cannot hold a collective.
        if save_context.in_save_context() or current_job().size == 1:
            return own_mean, own_variance
        # In float32, a large mean would cancel the variance.
        mean, variance = tf.cast(own_mean, tf.float64), tf.cast(own_variance, tf.float64)
        mean, mean_square = all_reduce([mean, variance + mean**2], Average, name="batch statistics")
        variance = tf.maximum(mean_square - mean**2, 0)
        return tf.cast(mean, own_mean.dtype), tf.cast(variance, own_variance.dtype)
