"""Masks, which Keras attaches to tensors as a Python attribute: it does not pass into or out of a traced function."""

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3


def mask_of(tensor: tf.Tensor) -> tf.Tensor | None:
    """The mask that is attached to a tensor."""
    return getattr(tensor, "_keras_mask", None)


def attach_mask(tensor: tf.Tensor, mask: tf.Tensor) -> None:
    """Lets the layers that are called with a tensor find a mask."""
    tensor._keras_mask = mask


def accept_masks(model: keras.Model) -> None:
    """Keeps Keras 3 from warning that a Functional model destroys the masks of its inputs: its layers do pass them on."""
    if KERAS_3:
        model.supports_masking = True
        model.compute_mask = lambda inputs, previous_mask: None  # the default would attach them to outputs that have none
