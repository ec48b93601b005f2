"""Restarts of the optimizer state."""

import logging
from collections.abc import Sequence
from typing import Any

from tfdist._compat.calls import current_call
from tfdist._compat.optimizers.slots import check_resettable, reset_moments
from tfdist.arguments import check_number
from tfdist.callbacks._parts.control_callback import ControlCallback
from tfdist.callbacks._parts.plateau import Plateau
from tfdist.errors import InvalidArgumentError
from tfdist.integration.fit.loop import fit_callbacks

_log = logging.getLogger(__name__)


class OptimizerRestart(ControlCallback):
    """Resets the optimizer state to its initial values at the start of some epochs.

    ```
    v = 0     of momentum;     m = 0, v = 0, t = 0     of Adam-like optimizers
    ```

    `v` and `m` are the optimizer's velocities or moments, and `t` is its count of updates. Weights,
    the learning rate, weight averages (EMA) and accumulated gradients stay. With `CosineAnnealing`,
    restart the optimizer at the same epochs as the cosine.

    Args:
        epochs: Restart at these epochs. Pass exactly one of `epochs`, `every_epochs` and `monitor`.
        every_epochs: Restart at every n-th epoch, 1 or more, but not at epoch 0.
        monitor: Restart when this log has not improved for `patience` epochs.
        patience: The patience of `monitor` in epochs, 1 or more. Defaults to 3.
        slots: Regular expressions, such as "velocity": reset only the state whose name matches, and
            not t. Defaults to `None`: all.
        residuals: Whether to reset the residuals of `DGC` too, which hold gradients of up to a
            thousand steps. Defaults to `False`.
        mode: Whether `monitor` should fall, "min", or rise, "max". Defaults to `"auto"`: "max" for
            Keras's own scores, such as accuracy and AUC, and "min" for all else.

    Raises:
        ValueError: Unless exactly one of `epochs`, `every_epochs` and `monitor` is given, or if a
            number is out of range; in `fit`, if no state matches `slots`, or an Adam-like optimizer
            has a schedule or `use_ema`, which depend on t.

    Example:
        >>> history = model.fit(x, y, epochs=3, verbose=0, callbacks=[OptimizerRestart(epochs=[2])])

    Reference:
        Loshchilov and Hutter 2016 (SGDR), arXiv 1608.03983, restart the rate; restarts of momentum
        itself: O'Donoghue and Candes 2012, arXiv 1204.3982.
    """

    def __init__(
        self,
        epochs: Sequence[int] | None = None,
        every_epochs: int | None = None,
        monitor: str | None = None,
        patience: int = 3,
        slots: Sequence[str] | None = None,
        residuals: bool = False,
        *,
        mode: str = "auto",
    ) -> None:
        super().__init__()
        triggers = [value for value in (epochs, every_epochs, monitor) if value is not None]
        if len(triggers) != 1:
            raise InvalidArgumentError(
                "Pass exactly one of `epochs`, `every_epochs` and `monitor`.",
                epochs=epochs,
                every_epochs=every_epochs,
                monitor=monitor,
            )
        if every_epochs is not None:
            check_number(
                "every_epochs", every_epochs, lambda n: n >= 1, "a number of epochs, 1 or more"
            )
        if isinstance(slots, str):
            raise InvalidArgumentError(
                "`slots` must be a list of regular expressions, not one string.", slots=slots
            )
        self.epochs = None if epochs is None else list(epochs)
        self.slots = None if slots is None else list(slots)
        self.every_epochs = every_epochs
        self.residuals = residuals
        self.monitor = monitor
        self.patience = patience
        self._plateau = Plateau(monitor or "", patience, mode)
        self._is_due = False

    def on_train_begin(self, logs: dict[str, float] | None = None) -> None:
        if self.slots is None:
            others = fit_callbacks() if current_call() else []
            counts_updates = any(getattr(other, "_counts_updates", False) for other in others)
            check_resettable(self.model.optimizer, counts_updates=counts_updates)

    def on_epoch_begin(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        is_periodic = self.every_epochs and epoch and epoch % self.every_epochs == 0
        if self._is_due or is_periodic or epoch in (self.epochs or ()):
            self._restart(epoch)
        self._is_due = False

    def on_epoch_end(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        if self._plateau.monitor:
            self._is_due = self._plateau.is_reached(logs or {}, self.model)

    def get_config(self) -> dict[str, object]:
        mode = self._plateau.mode
        return super().get_config() | ({} if mode == "auto" else {"mode": mode})

    def get_state(self) -> dict[str, object]:
        return {"is_due": self._is_due, "plateau": self._plateau.state}

    def set_state(self, state: dict[str, Any]) -> None:
        self._is_due = bool(state["is_due"])
        self._plateau.state = state["plateau"]

    def _restart(self, epoch: int) -> None:
        model = self.model
        excluded = () if self.residuals else ("residual",)
        reset = reset_moments(model.optimizer, model.distribute_strategy, self.slots, excluded)
        if self.slots is not None and not reset and int(model.optimizer.iterations.numpy()):
            raise InvalidArgumentError(
                "No variable of the optimizer state matches `slots`. Use names from "
                "`optimizer.variables`, or omit `slots` to reset all.",
                slots=self.slots,
            )
        if getattr(model.distribute_strategy, "is_chief", True):
            _log.info("Epoch %d: %d variables of the optimizer state are reset.", epoch, len(reset))
