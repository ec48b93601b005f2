"""Capabilities of an optimizer, probed by its attributes."""

from __future__ import annotations

from collections.abc import Mapping

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.nested import leaves, nested
from tfdist.errors import InvalidArgumentError

_ELEMENTWISE = ("SGD", "Adam", "AdamW", "Adagrad", "Adamax", "Nadam", "RMSprop", "Lion")


def wants_local(optimizer: keras.optimizers.Optimizer) -> bool:
    """Whether an optimizer needs unreduced gradients, because it reduces them itself or not in
    every step.
    """
    return bool(
        getattr(optimizer, "wants_local", False)
        or getattr(optimizer, "gradient_accumulation_steps", None)
    )


def sparsifies(optimizer: keras.optimizers.Optimizer) -> bool:
    """Whether an optimizer, or one inside it, exchanges gradients in its own way, as `DGC` does."""
    return any(
        getattr(each, "wants_local", False) and not hasattr(each, "accumulates")
        for each in nested(optimizer)
    )


def check_optimizer(
    optimizer: keras.optimizers.Optimizer, wrapper: str, reasons: Mapping[str, bool] | None = None
) -> None:
    """Refuses an argument that is not an optimizer, or that `wrapper` cannot wrap, with the first
    reason that holds.
    """
    if not hasattr(optimizer, "apply_gradients"):
        raise InvalidArgumentError(f"`{wrapper}` must wrap a Keras optimizer.", optimizer=optimizer)
    for reason, holds in (reasons or {}).items():
        if holds:
            raise InvalidArgumentError(
                f"`{wrapper}` cannot wrap this optimizer: {reason}.",
                optimizer=type(optimizer).__name__,
            )


def accumulates(optimizer: keras.optimizers.Optimizer) -> bool:
    """Whether an optimizer, or one inside it, accumulates the gradients of several batches."""
    return any(
        getattr(o, "gradient_accumulation_steps", None) or hasattr(o, "accumulates")
        for o in nested(optimizer)
    )


def batches_of_update(optimizer: keras.optimizers.Optimizer) -> tuple[int, int]:
    """How many batches are accumulated so far, and how many one update takes."""
    for each in nested(optimizer):
        if hasattr(each, "batches_of_update"):
            waiting, steps = each.batches_of_update()
            return int(waiting), int(steps)
        steps = getattr(each, "gradient_accumulation_steps", None)
        if steps:
            return int(each._iterations) % int(steps), int(steps)
    return 0, 1


def accumulating(optimizer: keras.optimizers.Optimizer) -> keras.optimizers.Optimizer | None:
    """The `GradientAccumulation` around, or inside, an optimizer, else None."""
    return next((each for each in nested(optimizer) if hasattr(each, "accumulates")), None)


def clips(optimizer: keras.optimizers.Optimizer) -> bool:
    """Whether an optimizer, or one inside it, clips gradients by one of Keras's clipping
    arguments.
    """
    return any(
        getattr(o, name, None)
        for o in nested(optimizer)
        for name in ("clipnorm", "clipvalue", "global_clipnorm")
    )


def needs_all_gradients(optimizer: keras.optimizers.Optimizer) -> bool:
    """Whether a wrapper around or inside an optimizer needs the gradients of all variables at
    once.
    """
    return any(getattr(o, "needs_all_gradients", False) for o in nested(optimizer))


def is_elementwise(optimizer: keras.optimizers.Optimizer) -> bool:
    """Whether the update of each element depends only on its own gradient and optimizer state."""
    if (
        clips(optimizer)
        or needs_all_gradients(optimizer)
        or any(hasattr(each, "sees_layers") for each in nested(optimizer))
    ):
        return False
    return optimizer is not None and all(
        type(each) in [getattr(keras.optimizers, name, None) for name in _ELEMENTWISE]
        for each in leaves(optimizer)
    )


def scales_loss(optimizer: keras.optimizers.Optimizer) -> bool:
    """Whether an optimizer, or one inside it, uses loss scaling."""
    return any(
        hasattr(o, "dynamic_growth_steps") or getattr(o, "loss_scale_factor", None) is not None
        for o in nested(optimizer)
    )
