"""Plateau detection."""

import math

from tfdist.arguments import check_number
from tfdist.errors import InvalidArgumentError
from tfdist.integration.fit.loop import is_validated_each_epoch

_MIN_DELTA = 1e-4  # as in Keras


class Plateau:
    """Detects that a logged value has not decreased for some epochs.

    Example:
        >>> plateau = Plateau("loss", patience=2)
        >>> [plateau.is_reached({"loss": loss}) for loss in (3.0, 2.0, 2.5, 2.0, 2.0, 2.0)]
        [False, False, False, True, False, True]
    """

    def __init__(self, monitor: str, patience: int) -> None:
        check_number("patience", patience, lambda p: p >= 1, "a number of epochs, 1 or more")
        self.monitor = monitor
        self.patience = patience
        self.state: dict[str, float] = {"best": math.inf, "waited": 0}  # saved in checkpoints

    def is_reached(self, logs: dict[str, float]) -> bool:
        """Returns whether the patience runs out with this epoch; the count then restarts."""
        if self.monitor not in logs:
            if self.monitor.startswith("val_") and not is_validated_each_epoch():
                return False
            raise InvalidArgumentError(
                f"`monitor` must be a key of the logs: {sorted(logs)}.", monitor=self.monitor
            )
        value = float(logs[self.monitor])
        best = self.state["best"]
        waited = self.state["waited"] + 1
        if value < best - _MIN_DELTA:
            best = value
            waited = 0
        is_over = waited >= self.patience
        self.state = {"best": best, "waited": 0 if is_over else waited}
        return is_over
