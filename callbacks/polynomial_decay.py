"""Polynomial learning rate decay."""

from tfdist.arguments import check_number
from tfdist.callbacks.rate_factor import RateFactor


class PolynomialDecay(RateFactor):
    """Polynomial decay of the learning rate, as in recipes for LARS.

    At the position `e`, in epochs, the optimizer's learning rate is multiplied by the factor `f`:

    ```
    f = minimum + (1 - minimum) * (1 - (e - start_epoch) / (epochs - start_epoch))^power
    before start_epoch f = 1, from epochs on f = minimum
    ```

    Args:
        epochs: The epoch at which the decay ends, after `start_epoch`.
        power: Above 0; 1 is linear. Defaults to 2.
        minimum: The last factor, in [0, 1]. Defaults to 0.
        start_epoch: The epoch at which it starts, which leaves room for a warm-up. Defaults to 0.
        momentum_correction: See `RateFactor`. Defaults to `True`.
        unit: "epoch", or "step" if lengths and positions count the optimizer's updates. Defaults to
            `"epoch"`.

    Raises:
        ValueError: If an argument is out of range.

    Example:
        >>> decay = PolynomialDecay(epochs=10, start_epoch=2)
        >>> [round(decay.factor(e), 4) for e in (0, 2, 6, 8, 10, 11)]
        [1.0, 1.0, 0.25, 0.0625, 0.0, 0.0]

    Reference:
        You, Gitman and Ginsburg 2017, arXiv 1708.03888, section 6, with power 2.
    """

    def __init__(
        self,
        epochs: float,
        power: float = 2,
        minimum: float = 0.0,
        start_epoch: float = 0,
        momentum_correction: bool = True,
        *,
        unit: str = "epoch",
    ) -> None:
        super().__init__(momentum_correction, unit=unit)
        check_number(
            "start_epoch", start_epoch, lambda e: e >= 0, f"a number of {unit}s, 0 or more"
        )
        check_number(
            "epochs",
            epochs,
            lambda e: e > start_epoch,
            f"a number of {unit}s above start_epoch={start_epoch}",
        )
        check_number("power", power, lambda p: p > 0, "a number above 0")
        check_number("minimum", minimum, lambda f: 0 <= f <= 1, "a factor in [0, 1]")
        self.epochs = epochs
        self.power = power
        self.minimum = minimum
        self.start_epoch = start_epoch

    def factor(self, epoch: float) -> float:
        progress = min(1.0, max(0.0, (epoch - self.start_epoch) / (self.epochs - self.start_epoch)))
        return float(self.minimum + (1 - self.minimum) * (1 - progress) ** self.power)
