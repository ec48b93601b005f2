"""What layers make of their variables."""

from typing import Any

from tfdist._compat.keras_version import keras


def finalize_layers(model: Any) -> bool:
    """Lets `Normalization` layers go by their variables, which were given values: Keras computes with constants made of them.

    Returned is whether there are some: graphs have these constants.
    """
    found = [layer for layer in model._flatten_layers() if isinstance(layer, keras.layers.Normalization)]
    for layer in found:
        layer.finalize_state()
    return bool(found)
