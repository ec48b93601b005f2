"""Refreshes the constants that layers derive from their variables."""

from __future__ import annotations

from tfdist._compat.keras_version import keras


def finalize_layers(model: keras.Model) -> bool:
    """Recomputes the constants of `Normalization` layers; returns whether there are any, since traced graphs hold the old ones."""
    found = [layer for layer in model._flatten_layers() if isinstance(layer, keras.layers.Normalization)]
    for layer in found:
        layer.finalize_state()
    return bool(found)
