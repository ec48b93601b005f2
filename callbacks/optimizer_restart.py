"""An optimizer that forgets."""

import logging
from collections.abc import Sequence
from typing import Any

from tfdist._compat.deprecated import accepts_old_arguments
from tfdist._compat.optimizers.slots import check_forgetting, forget
from tfdist.arguments import check_number
from tfdist.callbacks._parts.plateau import Plateau
from tfdist.callbacks._parts.steering import Steering

_log = logging.getLogger(__name__)


@accepts_old_arguments
class OptimizerRestart(Steering):
    """Sets what an optimizer remembers of past gradients to what it was at first, at the beginning of some epochs.

    ```
    v = 0     of momentum;     m = 0, v = 0, t = 0     of Adam and its kin
    ```

    Weights, the learning rate, averages of weights and batches that wait for a step stay. With `CosineAnnealing`, restart both at
    the same epochs.

    Args:
        epochs: At these epochs. Give one of `epochs`, `every_epochs` and `monitor`.
        every_epochs: At every n-th epoch, 1 or more; not at epoch 0.
        monitor: A name in the logs: after it has not fallen for `patience` epochs.
        patience: Epochs, 1 or more, for `monitor`. Defaults to 3.
        slots: Regular expressions: of what is remembered, those whose variable's name they are found in, such as "velocity". Then t
            stays. Defaults to `None`: all.
        residuals: Whether `DGC` forgets too what it has not sent, and with it the gradients of up to a thousand steps. Defaults to
            `False`.

    Raises:
        ValueError: If not exactly one of the three is given, or a number is outside its range; in `fit`, if nothing has such a
            name, or if the optimizer is of Adam's kin and has a schedule or `use_ema`, which go by t.

    Example:
        >>> history = model.fit(x, y, epochs=3, verbose=0, callbacks=[OptimizerRestart(epochs=[2])])

    Reference:
        Loshchilov and Hutter 2016 (SGDR), arXiv 1608.03983, restart the rate; restarts of momentum itself: O'Donoghue and Candes
        2012, arXiv 1204.3982.
    """

    def __init__(
        self,
        epochs: Sequence[int] | None = None,
        every_epochs: int | None = None,
        monitor: str | None = None,
        patience: int = 3,
        slots: Sequence[str] | None = None,
        residuals: bool = False,
    ) -> None:
        super().__init__()
        if sum(each is not None for each in (epochs, every_epochs, monitor)) != 1:
            raise ValueError(
                f"Give one of `epochs`, `every_epochs` and `monitor`. Received: {epochs=}, {every_epochs=}, {monitor=}."
            )
        if every_epochs is not None:
            check_number("every_epochs", every_epochs, lambda n: n >= 1, "a number of epochs, 1 or more")
        if isinstance(slots, str):
            raise ValueError(f"`slots` must be a list of regular expressions, not one string. Received: slots={slots!r}.")
        self.epochs = None if epochs is None else list(epochs)
        self.slots = None if slots is None else list(slots)
        self.every_epochs, self.residuals = every_epochs, residuals
        self.monitor, self.patience = monitor, patience
        self._plateau = Plateau(monitor or "", patience)
        self._is_due = False

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        if self.slots is None:
            check_forgetting(self.model.optimizer)

    def on_epoch_begin(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        at = (
            epoch in self.epochs
            if self.epochs is not None
            else bool(self.every_epochs and epoch and epoch % self.every_epochs == 0)
        )
        if at or self._is_due:
            self._restart(epoch)
        self._is_due = False

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        if self._plateau.monitor:
            self._is_due = self._plateau.is_reached(logs or {})

    def get_state(self) -> dict[str, Any]:
        return {"is_due": self._is_due, "plateau": self._plateau.state}

    def set_state(self, state: dict[str, Any]) -> None:
        self._is_due = bool(state["is_due"])
        self._plateau.state = state["plateau"]

    def _restart(self, epoch: int) -> None:
        model = self.model
        forgotten = forget(model.optimizer, model.distribute_strategy, self.slots, () if self.residuals else ("residual",))
        if self.slots is not None and not forgotten and int(model.optimizer.iterations.numpy()):
            raise ValueError(f"Nothing that the optimizer remembers has such a name. Received: slots={list(self.slots)}.")
        if getattr(model.distribute_strategy, "is_chief", True):
            _log.info("Epoch %d: the optimizer forgets %d variables.", epoch, len(forgotten))
