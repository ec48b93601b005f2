"""Computes hyperparameters for large batches, and warns of settings that are known to fail.

The constants are fitted to the two networks of `benchmarks/accuracy.py`.
"""

import math
from typing import NamedTuple

METHODS = ("scaling", "lars", "ramp", "dgc")
RAMP_GROWTH = 4
_MIN_JUDGED_UPDATES = 20  # a shorter run only tries the script
_MAX_STALE_SHARE = 0.05
_MIN_MOVEMENT = 1.0


class Run(NamedTuple):
    """The size of a `fit`.

    Attributes:
        batch_size: The number of samples in one update, on all ranks together.
        updates: The number of updates in all epochs together, at that batch size.
    """

    batch_size: int
    updates: int
    epochs: int


class Recipe(NamedTuple):
    """The hyperparameters that the `LargeBatch` callback sets; checkpoints store them.

    A field is None if the chosen method, one of `METHODS`, does not use it.
    """

    rate_factor: float
    warmup_epochs: float
    batch_norm_momentum: float
    trust_coefficient: float | None = None
    sparsity: float | None = None
    rampup_steps: int | None = None
    max_batch_size: int | None = None


def plan_lars(run: Run, rate: float, momentum: float) -> Recipe:
    """Returns the recipe for LARS, whose rate does not depend on the batch size."""
    trust = trust_coefficient(run.updates, rate, momentum)
    return _common(run, 1.0)._replace(trust_coefficient=trust)


def plan_scaled(method: str, run: Run, base_batch_size: int, *, is_sgd: bool) -> Recipe:
    """Returns the recipe of a method that scales the rate that was tuned at `base_batch_size`.

    Example:
        >>> run = Run(batch_size=2048, updates=500, epochs=10)
        >>> plan_scaled("scaling", run, 32, is_sgd=True)[:3]
        (16.0, 2.0, 0.9)
    """
    ratio = run.batch_size / base_batch_size
    if method == "dgc":
        # A rank then sends each element about ten times.
        sparsity = min(0.999, max(0.0, 1 - 10 / run.updates))
        recipe = _common(run, math.sqrt(ratio))
        return recipe._replace(sparsity=sparsity, rampup_steps=max(1, run.updates // 12))

    # The linear rule overshoots once a run has few updates.
    factor = min(ratio, 2 * math.sqrt(ratio)) if is_sgd else math.sqrt(ratio)
    if method == "scaling":
        return _common(run, factor)
    at_the_end = run._replace(updates=max(1, run.updates // RAMP_GROWTH))
    return _common(at_the_end, factor)._replace(max_batch_size=RAMP_GROWTH * run.batch_size)


def _common(run: Run, rate_factor: float) -> Recipe:
    return Recipe(rate_factor, run.epochs / 5, batch_norm_momentum(run.updates))


def trust_coefficient(updates: int, rate: float, momentum: float) -> float:
    """Returns the trust coefficient of LARS for a run of `updates` steps.

    With it, a step changes a layer's weights by about 5 / sqrt(updates) of their norm.
    """
    return 5 / math.sqrt(updates) * (1 - momentum) / rate


def batch_norm_momentum(updates: int) -> float:
    """Returns the momentum that averages over a fiftieth of a run, limited to [0.5, 0.99]."""
    return min(0.99, max(0.5, 1 - 50 / updates))


def lars_warning(updates: int, rate: float, momentum: float, trust: float, scale: float) -> str:
    """Says why LARS will train badly; empty if no reason is known.

    `scale` is the factor by which linear scaling multiplies the rate.
    """
    if updates < _MIN_JUDGED_UPDATES or not rate:
        return ""
    advice = (
        f"Use trust_coefficient={trust_coefficient(updates, rate, momentum):.2g}, or let "
        'tfdist.callbacks.LargeBatch("lars") choose it.'
    )
    if scale > 1:
        return (
            f"LearningRateScaling multiplies the rate of LARS by {scale:g}. Biases and "
            "normalization layers take that rate without a trust ratio, and may diverge. Remove "
            f"the callback. {advice}"
        )
    movement = updates * rate * trust / (1 - momentum)
    if movement < _MIN_MOVEMENT:
        return (
            f"In these {updates} updates, LARS can change a layer's weights by at most "
            f"{movement:.2g} of their norm, too little to train a new model. {advice}"
        )
    return ""


def batch_norm_warning(updates: int, momentum: float) -> str:
    """Says why validation will lag behind training; empty if it will not."""
    stale = momentum**updates
    if updates < _MIN_JUDGED_UPDATES or stale <= _MAX_STALE_SHARE:
        return ""
    return (
        f"After these {updates} steps, {stale:.0%} of the moving averages of batch normalization "
        "will still be their initial values, which lowers the accuracy of validation and "
        f"inference. Give those layers momentum={batch_norm_momentum(updates):.2g}, or use "
        "tfdist.callbacks.LargeBatch."
    )
