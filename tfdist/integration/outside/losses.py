"""Loss reductions outside of distributed steps, where they see the full batch."""

import functools
from collections.abc import Callable

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.patches import Patch, patch
from tfdist.integration.outside.primary import default_strategy, is_outside_step


@patch("TensorFlow and Keras 2 refuse to average a loss in a strategy's scope outside of replicas.")
def patch_undistributed_losses(patch: Patch) -> None:
    """Reduces losses outside of steps as one process does."""
    for name in ("compute_average_loss", "scale_regularization_loss"):
        patch.set(tf.nn, name, _undistributed(getattr(tf.nn, name)))
    if not KERAS_3:
        loss = keras.losses.Loss
        patch.set(loss, "_get_reduction", _undistributed(loss._get_reduction))


def _undistributed(function: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(function)
    def call(*args: object, **kwargs: object) -> object:
        if not is_outside_step(tf.distribute.get_strategy()):
            return function(*args, **kwargs)
        with default_strategy():
            return function(*args, **kwargs)

    return call
