"""What an optimizer does, told by looking at it."""

from collections.abc import Mapping
from typing import Any

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.nested import leaves, nested

_ELEMENTWISE = ("SGD", "Adam", "AdamW", "Adagrad", "Adamax", "Nadam", "RMSprop", "Lion")


def wants_local(optimizer: Any) -> bool:
    """Whether an optimizer must be given what a replica computed, since it sums otherwise, or not in each step."""
    return bool(getattr(optimizer, "wants_local", False) or getattr(optimizer, "gradient_accumulation_steps", None))


def check_optimizer(optimizer: Any, wrapper: str, reasons: Mapping[str, bool] | None = None) -> None:
    """Refuses what is no optimizer, or cannot be inside a wrapper: for the first of some reasons that holds."""
    if not hasattr(optimizer, "apply_gradients"):
        raise ValueError(f"`{wrapper}` goes around a Keras optimizer. Received: optimizer={optimizer!r}.")
    for reason, holds in (reasons or {}).items():
        if holds:
            raise ValueError(f"`{wrapper}` cannot go around this optimizer: {reason}. Received: {type(optimizer).__name__}.")


def accumulates(optimizer: Any) -> bool:
    """Whether an optimizer, or one inside it, adds up the gradients of several batches."""
    return any(getattr(o, "gradient_accumulation_steps", None) or hasattr(o, "accumulates") for o in nested(optimizer))


def batches_of_update(optimizer: Any) -> tuple[int, int]:
    """How many batches' gradients wait for a step, and how many a step takes."""
    for each in nested(optimizer):
        if hasattr(each, "batches_of_update"):
            waiting, steps = each.batches_of_update()
            return int(waiting), int(steps)
        steps = getattr(each, "gradient_accumulation_steps", None)
        if steps:
            return int(each._iterations) % int(steps), int(steps)
    return 0, 1


def accumulating(optimizer: Any) -> Any:
    """The `GradientAccumulation` around, or inside, an optimizer, else None."""
    return next((each for each in nested(optimizer) if hasattr(each, "accumulates")), None)


def clips(optimizer: Any) -> bool:
    """Whether an optimizer, or one inside it, clips gradients by what every Keras optimizer has for it."""
    return any(getattr(o, name, None) for o in nested(optimizer) for name in ("clipnorm", "clipvalue", "global_clipnorm"))


def needs_all_gradients(optimizer: Any) -> bool:
    """Whether a wrapper around or inside an optimizer does something with the gradients of all variables together."""
    return any(getattr(o, "needs_all_gradients", False) for o in nested(optimizer))


def is_elementwise(optimizer: Any) -> bool:
    """Whether the update of each number looks at nothing but its own gradient, and what is kept for it."""
    if clips(optimizer) or needs_all_gradients(optimizer) or any(hasattr(each, "sees_layers") for each in nested(optimizer)):
        return False
    return optimizer is not None and all(
        type(each) in [getattr(keras.optimizers, name, None) for name in _ELEMENTWISE] for each in leaves(optimizer)
    )


def scales_loss(optimizer: Any) -> bool:
    """Whether gradients are given to an optimizer, or one inside it, times a number."""
    return any(hasattr(o, "dynamic_growth_steps") or getattr(o, "loss_scale_factor", None) is not None for o in nested(optimizer))
