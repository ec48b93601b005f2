"""Optimizers inside of others."""

from typing import Any


def innermost(optimizer: Any) -> Any:
    """The optimizer inside those that go around it."""
    while getattr(optimizer, "inner_optimizer", None) is not None:
        optimizer = optimizer.inner_optimizer
    return optimizer


def inside(optimizer: Any) -> list[Any]:
    """The optimizer that this one goes around, the two of a `Blend`, or none."""
    found = (getattr(optimizer, name, None) for name in ("inner_optimizer", "second_optimizer"))
    return [each for each in found if each is not None]


def leaves(optimizer: Any) -> list[Any]:
    """The optimizers that change variables: this one, or those inside it."""
    return [leaf for each in inside(optimizer) for leaf in leaves(each)] or [optimizer]


def nested(optimizer: Any) -> list[Any]:
    """An optimizer and all inside of it, the outermost first."""
    return [] if optimizer is None else [optimizer, *(each for one in inside(optimizer) for each in nested(one))]
