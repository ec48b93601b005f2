"""Step decay of the learning rate."""

import itertools
import math
from collections.abc import Callable, Mapping

from tfdist.arguments import check_number
from tfdist.callbacks.rate_factor import RateFactor
from tfdist.errors import InvalidArgumentError


class StepDecay(RateFactor):
    """Step decay: multiplies the learning rate at some epochs, and holds it constant in between.

    The optimizer's learning rate is multiplied by the factor `f`:

    ```
    f = product of the factors of all epochs up to now
    ```

    Args:
        factors: `{epoch: factor}`, with increasing epochs and factors above 0.
        momentum_correction: See `RateFactor`. Defaults to `True`.
        unit: "epoch", or "step" if lengths and positions count the optimizer's updates. Defaults to
            `"epoch"`.

    Raises:
        ValueError: If epochs do not increase, or a number is out of range.

    Example:
        >>> decay = StepDecay({30: 0.1, 60: 0.1, 80: 0.1})
        >>> [round(decay.factor(e), 4) for e in (0, 29, 30, 70, 89)]
        [1.0, 1.0, 0.1, 0.01, 0.001]

    Reference:
        Goyal et al. 2017, arXiv 1706.02677, section 5.1. The slow start of Akiba et al. 2017, arXiv
        1711.04325, with 0.5, 0.075, 0.01 and 0.001 times the rate, is
        `{0: 0.5, 40: 0.15, 70: 0.1333, 85: 0.1}`.
    """

    needs_steps = False

    def __init__(
        self, factors: Mapping[int, float], momentum_correction: bool = True, *, unit: str = "epoch"
    ) -> None:
        super().__init__(momentum_correction, unit=unit)
        self.factors = check_epoch_factors("factors", factors, lambda f: f > 0, "a number above 0")

    def factor(self, epoch: float) -> float:
        reached = [factor for start, factor in self.factors.items() if epoch >= start]
        return math.prod(reached, start=1.0)


def check_epoch_factors(
    name: str, factors: object, holds: Callable[[float], bool], rule: str
) -> dict[int, float]:
    """Validates `{epoch: factor}` with increasing epochs, and converts it to plain numbers."""
    if not isinstance(factors, Mapping) or not factors:
        raise InvalidArgumentError(
            f"`{name}` must be a non-empty dictionary of epochs and their factors.",
            **{name: factors},
        )
    for epoch, factor in factors.items():
        if isinstance(epoch, bool) or not isinstance(epoch, int) or epoch < 0:
            raise InvalidArgumentError(
                f"Epochs in `{name}` must be integers of 0 or more.", epoch=epoch
            )
        check_number(f"{name}[{epoch}]", factor, holds, rule)
    if any(later <= earlier for earlier, later in itertools.pairwise(factors)):
        raise InvalidArgumentError(f"Epochs in `{name}` must increase.", **{name: dict(factors)})
    return {int(epoch): float(factor) for epoch, factor in factors.items()}
