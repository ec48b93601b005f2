"""Traversal of wrapped optimizers."""

from __future__ import annotations

from tfdist._compat.keras_version import keras


def innermost(optimizer: keras.optimizers.Optimizer) -> keras.optimizers.Optimizer:
    """Returns the optimizer inside all wrappers."""
    while getattr(optimizer, "inner_optimizer", None) is not None:
        optimizer = optimizer.inner_optimizer
    return optimizer


def inside(optimizer: keras.optimizers.Optimizer) -> list[keras.optimizers.Optimizer]:
    """Returns the optimizers that this one directly wraps: one, two for a `Blend`, or none."""
    wrapped = (getattr(optimizer, name, None) for name in ("inner_optimizer", "second_optimizer"))
    return [inner for inner in wrapped if inner is not None]


def leaves(optimizer: keras.optimizers.Optimizer) -> list[keras.optimizers.Optimizer]:
    """Returns the optimizers that change variables: this one, or those inside it."""
    optimizers = []
    for inner in inside(optimizer):
        optimizers.extend(leaves(inner))
    return optimizers or [optimizer]


def nested(optimizer: keras.optimizers.Optimizer) -> list[keras.optimizers.Optimizer]:
    """Returns an optimizer and all the optimizers that it wraps, the outermost first."""
    if optimizer is None:
        return []
    optimizers = [optimizer]
    for inner in inside(optimizer):
        optimizers.extend(nested(inner))
    return optimizers
