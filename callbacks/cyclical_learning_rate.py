"""Cyclical learning rates."""

import math

from tfdist.arguments import check_known, check_number
from tfdist.callbacks.rate_factor import RateFactor


class CyclicalLearningRate(RateFactor):
    """A learning rate that cycles linearly between a fraction of the base rate and all of it.

    At the position `e`, in epochs, the base rate is multiplied by the factor `f`. `h` is the height
    of the cycle.

    ```
    x = how far e is from the top of its cycle, in step_epochs; 0 at the top, 1 between two cycles
    f = minimum + (1 - minimum) * (1 - x) * h
    "triangular":    h = 1
    "triangular2":   h = 1 in the first cycle, 1/2 in the second, 1/4 in the third ...
    ```

    Args:
        minimum: The lowest factor, in [0, 1).
        step_epochs: Half a cycle, in epochs, above 0. Defaults to 2.
        shape: "triangular" or "triangular2". Defaults to `"triangular"`.
        momentum_correction: See `RateFactor`. Defaults to `True`.
        unit: "epoch", or "step" if lengths and positions count the optimizer's updates. Defaults to
            `"epoch"`.

    Raises:
        ValueError: If an argument is out of range.

    Example:
        >>> cycle = CyclicalLearningRate(minimum=0.25, step_epochs=2)
        >>> [cycle.factor(e) for e in (0, 1, 2, 3, 4, 6)]
        [0.25, 0.625, 1.0, 0.625, 0.25, 1.0]

    Reference:
        Smith 2015, arXiv 1506.01186, section 3. The paper calls the lowest rate the base rate; here
        the base rate is the highest, as in the other schedules.
    """

    def __init__(
        self,
        minimum: float,
        step_epochs: float = 2,
        shape: str = "triangular",
        momentum_correction: bool = True,
        *,
        unit: str = "epoch",
    ) -> None:
        super().__init__(momentum_correction, unit=unit)
        check_number("minimum", minimum, lambda m: 0 <= m < 1, "a factor in [0, 1)")
        check_number("step_epochs", step_epochs, lambda n: n > 0, f"a number of {unit}s above 0")
        check_known("shape", shape, ("triangular", "triangular2"))
        self.minimum = minimum
        self.step_epochs = step_epochs
        self.shape = shape

    def factor(self, epoch: float) -> float:
        cycle = math.floor(epoch / (2 * self.step_epochs))
        x = abs(epoch / self.step_epochs - 2 * cycle - 1)
        height = 1.0 if self.shape == "triangular" else 0.5**cycle
        return self.minimum + (1 - self.minimum) * (1 - x) * height
