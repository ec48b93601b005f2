"""A gradual switch from one optimizer to another."""

import math
from collections.abc import Sequence

from tfdist._compat.optimizers.learning_rate import count_updates
from tfdist._compat.optimizers.nested import innermost, nested
from tfdist._compat.variables import write_number
from tfdist.arguments import check_number
from tfdist.callbacks._parts.control_callback import ControlCallback
from tfdist.errors import InvalidArgumentError, UnsupportedError


class OptimizerHandover(ControlCallback):
    """Switches gradually between the optimizers of `tfdist.optimizers.RMSpropToSGD` or `Blend`.

    ```
    e: the position in epochs
    share of the second    0.5 * exp(2 * (e - center) / period),
                           then 0.5 + (e - center) / period, then 1
    over an interval       (e - start) / (end - start), from 0 to 1
    ```

    The share is set before each step. `logs["sgd_share"]`, or `logs["second_share"]`, is that of
    the epoch's last batch.

    Args:
        center_epoch: The epoch at which both shares are one half, 0 or more. Defaults to 10.
        period_epochs: Twice the number of epochs from there to the end of the switch, above 0.
            Defaults to 5.
        interval_epochs: `(start, end)` of a linear rise, in place of `center_epoch` and
            `period_epochs`. With `start` equal to `end`, the switch is abrupt. Defaults to `None`.
        unit: "epoch", or "step" if lengths and positions count the optimizer's updates. Defaults to
            `"epoch"`.

    Raises:
        ValueError: If a number is out of range; in `fit`, with any other optimizer, or if the steps
            per epoch are unknown.

    Example:
        >>> handover = OptimizerHandover(center_epoch=4, period_epochs=2)
        >>> [round(handover.share(e), 2) for e in (2, 3, 4, 4.5, 5)]
        [0.07, 0.18, 0.5, 0.75, 1.0]
        >>> [OptimizerHandover(interval_epochs=(2, 4)).share(e) for e in (1, 2, 3.5, 4, 9)]
        [0.0, 0.0, 0.75, 1.0, 1.0]

    Reference:
        Akiba, Suzuki and Fukuda 2017, arXiv 1711.04325, section 3.1. With the slope printed there
        for the second part, 2 / period, the share rises to 1.3 and jumps back. The slope here is
        1 / period, which continues the first part in value and in slope.
    """

    uses_state_of_steps = True

    def __init__(
        self,
        center_epoch: float = 10,
        period_epochs: float = 5,
        interval_epochs: Sequence[float] | None = None,
        *,
        unit: str = "epoch",
    ) -> None:
        super().__init__()
        self._set_unit(unit)
        check_number(
            "center_epoch", center_epoch, lambda c: c >= 0, "a number of epochs, 0 or more"
        )
        check_number("period_epochs", period_epochs, lambda p: p > 0, "a number of epochs above 0")
        interval = None if interval_epochs is None else tuple(interval_epochs)
        if interval is not None and not (len(interval) == 2 and 0 <= interval[0] <= interval[1]):
            raise InvalidArgumentError(
                "`interval_epochs` must be (start, end) with 0 <= start <= end.",
                interval_epochs=interval_epochs,
            )
        self.center_epoch = center_epoch
        self.period_epochs = period_epochs
        self.interval_epochs = interval
        self._last = 0.0
        self._name = ""
        self._optimizer = None

    def share(self, epoch: float) -> float:
        """Returns the share of the second optimizer at a training position, in epochs."""
        if self.interval_epochs is not None:
            start, end = self.interval_epochs
            if epoch >= end:
                return 1.0
            if epoch <= start:
                return 0.0
            return (epoch - start) / (end - start)

        periods = (epoch - self.center_epoch) / self.period_epochs
        if periods < 0:
            return 0.5 * math.exp(2 * periods)
        return min(1.0, 0.5 + periods)

    def on_train_begin(self, logs: dict[str, float] | None = None) -> None:
        self._check_unit()
        for optimizer in nested(self.model.optimizer):
            for name in ("sgd_share", "second_share"):
                if hasattr(optimizer, name):
                    self._name = name
                    self._optimizer = optimizer
                    return
        raise UnsupportedError(
            "`OptimizerHandover` needs tfdist.optimizers.RMSpropToSGD or "
            "tfdist.optimizers.Blend(first, second).",
            optimizer=type(innermost(self.model.optimizer)).__name__,
        )

    def on_train_batch_begin(self, batch: int, logs: dict[str, float] | None = None) -> None:
        if self._counts_updates:
            self._last = self.share(count_updates(self.model.optimizer))
        else:
            self._last = self.share(self.place_of_update(batch))
        write_number(getattr(self._optimizer, self._name), self._last)

    def on_epoch_end(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        if logs is not None:
            logs[self._name] = self._last
