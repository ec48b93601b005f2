"""Plateau detection."""

from __future__ import annotations

import math
import re

from tfdist._compat.keras_version import keras
from tfdist.arguments import check_known, check_number
from tfdist.errors import InvalidArgumentError
from tfdist.integration.fit.loop import is_validated_each_epoch

_MIN_DELTA = 1e-4  # as in Keras
_KERAS_SCORES = re.compile(
    r"(sparse_)?(top_k_)?(binary_|categorical_|mean_)?"
    r"(acc|accuracy|auc|precision|recall|f1_score|fbeta_score|io_u)(_\d+)?"
)


class Plateau:
    """Detects that a logged value has not improved for some epochs.

    Example:
        >>> plateau = Plateau("loss", patience=2)
        >>> [plateau.is_reached({"loss": loss}) for loss in (3.0, 2.0, 2.5, 2.0, 2.0, 2.0)]
        [False, False, False, True, False, True]
    """

    def __init__(self, monitor: str, patience: int, mode: str = "auto") -> None:
        check_known("mode", mode, ("auto", "min", "max"))
        check_number("patience", patience, lambda p: p >= 1, "a number of epochs, 1 or more")
        self.monitor = monitor
        self.patience = patience
        self.mode = mode
        self.state: dict[str, float] = {"best": math.inf, "waited": 0}  # saved in checkpoints

    def is_reached(self, logs: dict[str, float], model: keras.Model | None = None) -> bool:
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
        if self.mode == "max" or (self.mode == "auto" and _should_rise(self.monitor, model)):
            has_improved = value > (-math.inf if best == math.inf else best + _MIN_DELTA)
        else:
            has_improved = value < best - _MIN_DELTA
        if has_improved:
            best = value
            waited = 0
        is_over = waited >= self.patience
        self.state = {"best": best, "waited": 0 if is_over else waited}
        return is_over


def _should_rise(monitor: str, model: keras.Model | None) -> bool:
    """Asks the metric for its direction, as Keras 3 does, or else goes by its name."""
    name = monitor.removeprefix("val_")
    for output in getattr(model, "output_names", None) or ():
        name = name.removeprefix(f"{output}_")
    for outer in getattr(model, "metrics", ()):
        for metric in (outer, *getattr(outer, "metrics", ())):
            if metric.name == name and hasattr(metric, "_direction"):
                return metric._direction == "up"
    return bool(_KERAS_SCORES.fullmatch(name.lower()))
