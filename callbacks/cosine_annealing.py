"""Cosine annealing with warm restarts (SGDR)."""

import math

from tfdist.arguments import check_number
from tfdist.callbacks.rate_factor import RateFactor


class CosineAnnealing(RateFactor):
    """Cosine annealing of the learning rate, with warm restarts.

    The optimizer's learning rate is multiplied by the factor `f`:

    ```
    f = minimum + (1 - minimum) / 2 * (1 + cos(pi * T_cur / T_i))
    T_cur: epochs since the last restart      T_i: T_0, then T_mult times as many after each restart
    ```

    Args:
        T_0: The number of epochs until the first restart, above 0; the length of training for no
            restart.
        T_mult: The factor by which each period is longer than the previous one, 1 or more. Defaults
            to 1.
        minimum: The factor just before a restart, in [0, 1]. Defaults to 0.
        start_epoch: Where the cosine starts; before that f is 1, which leaves room for a warm-up.
            Defaults to 0.
        momentum_correction: See `RateFactor`. Defaults to `True`.
        unit: "epoch", or "step" if lengths and positions count the optimizer's updates. Defaults to
            `"epoch"`.

    Raises:
        ValueError: If an argument is out of range.

    Example:
        >>> cosine = CosineAnnealing(T_0=2, T_mult=2)
        >>> [round(cosine.factor(e), 2) for e in (0, 1, 1.5, 2, 4, 6)]
        [1.0, 0.5, 0.15, 1.0, 0.5, 1.0]

    Reference:
        Loshchilov and Hutter 2016 (SGDR), arXiv 1608.03983, equation 5. There the rate changes with
        each batch, as here.
    """

    def __init__(
        self,
        T_0: float,
        T_mult: float = 1,
        minimum: float = 0.0,
        start_epoch: float = 0,
        momentum_correction: bool = True,
        *,
        unit: str = "epoch",
    ) -> None:
        super().__init__(momentum_correction, unit=unit)
        check_number("T_0", T_0, lambda t: t > 0, f"a number of {unit}s above 0")
        check_number("T_mult", T_mult, lambda t: t >= 1, "a number of 1 or more")
        check_number("minimum", minimum, lambda m: 0 <= m <= 1, "a factor in [0, 1]")
        check_number(
            "start_epoch", start_epoch, lambda e: e >= 0, f"a number of {unit}s, 0 or more"
        )
        self.T_0 = T_0
        self.T_mult = T_mult
        self.minimum = minimum
        self.start_epoch = start_epoch

    def factor(self, epoch: float) -> float:
        if epoch < self.start_epoch:
            return 1.0
        since = epoch - self.start_epoch
        length = self.T_0
        while since >= length * (1 - 1e-9):
            since = since - length
            length = length * self.T_mult
        return self.minimum + (1 - self.minimum) / 2 * (1 + math.cos(math.pi * since / length))
