"""Traversal of wrapped optimizers."""

from __future__ import annotations

from tfdist._compat.keras_version import keras


def innermost(optimizer: keras.optimizers.Optimizer) -> keras.optimizers.Optimizer:
    """The optimizer inside all wrappers."""
    while getattr(optimizer, "inner_optimizer", None) is not None:
        optimizer = optimizer.inner_optimizer
    return optimizer


def inside(optimizer: keras.optimizers.Optimizer) -> list[keras.optimizers.Optimizer]:
    """The optimizer that this one wraps, the two of a `Blend`, or none."""
    found = (getattr(optimizer, name, None) for name in ("inner_optimizer", "second_optimizer"))
    return [each for each in found if each is not None]


def leaves(optimizer: keras.optimizers.Optimizer) -> list[keras.optimizers.Optimizer]:
    """The optimizers that change variables: this one, or those inside it."""
    return [leaf for each in inside(optimizer) for leaf in leaves(each)] or [optimizer]


def nested(optimizer: keras.optimizers.Optimizer) -> list[keras.optimizers.Optimizer]:
    """An optimizer and all inside of it, the outermost first."""
    return (
        []
        if optimizer is None
        else [optimizer, *(each for one in inside(optimizer) for each in nested(one))]
    )
