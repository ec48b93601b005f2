"""Learning rate warm-up."""

from tfdist.arguments import check_known, check_number
from tfdist.callbacks.learning_rate_scaling import LearningRateScaling
from tfdist.callbacks.rate_factor import RateFactor


class LearningRateWarmup(RateFactor):
    """A gradual learning rate warm-up, which large batches need while the weights change fast.

    At the position `e`, in epochs, the optimizer's learning rate is multiplied by the factor `f`:

    ```
    linear         f = start + (1 - start) * e / epochs
    exponential    f = start^(1 - e / epochs)
    from e = epochs on, f = 1
    ```

    Args:
        epochs: The length of the warm-up in epochs, above 0. Defaults to 5.
        start: The first factor, in (0, 1]. Defaults to `None`: 0.1 or, with `LearningRateScaling`,
            the factor that starts the warm-up at the unscaled rate. If that callback multiplies the
            rate by 8, this is 1/8.
        shape: "linear" or "exponential". Defaults to `"linear"`.
        momentum_correction: See `RateFactor`. Defaults to `True`.
        unit: "epoch", or "step" if lengths and positions count the optimizer's updates. Defaults to
            `"epoch"`.

    Raises:
        ValueError: If an argument is out of range.

    Example:
        >>> warmup = LearningRateWarmup(epochs=4, start=0.2)
        >>> [round(warmup.factor(e), 2) for e in (0, 1, 2.5, 4, 9)]
        [0.2, 0.4, 0.7, 1.0, 1.0]

    Reference:
        Goyal et al. 2017, arXiv 1706.02677, section 2.2: a constant increment in each step, for 5
        epochs. The first step has the factor `start`, and the first one after `epochs` the full
        rate.
    """

    def __init__(
        self,
        epochs: float = 5,
        start: float | None = None,
        shape: str = "linear",
        momentum_correction: bool = True,
        *,
        unit: str = "epoch",
    ) -> None:
        super().__init__(momentum_correction, unit=unit)
        check_number("epochs", epochs, lambda n: n > 0, f"a number of {unit}s above 0")
        if start is not None:
            check_number("start", start, lambda s: 0 < s <= 1, "a factor in (0, 1]")
        check_known("shape", shape, ("linear", "exponential"))
        self.epochs = epochs
        self.start = start
        self.shape = shape

    def factor(self, epoch: float) -> float:
        if epoch >= self.epochs:
            return 1.0
        start = self._start_factor()
        progress = epoch / self.epochs
        if self.shape == "linear":
            return float(start + (1 - start) * progress)
        return float(start ** (1 - progress))

    def _start_factor(self) -> float:
        if self.start is not None:
            return self.start
        if self._product is not None:
            for callback in self._product.owners:
                if isinstance(callback, LearningRateScaling):
                    return min(1.0, 1 / callback.scale)
        return 0.1
