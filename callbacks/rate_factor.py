"""The base class of learning rate callbacks."""

from __future__ import annotations

import abc
from typing import Any

from tfdist.callbacks._parts.control_callback import ControlCallback
from tfdist.callbacks._parts.logged_rate import patch_logged_rate
from tfdist.callbacks._parts.rate_product import RateProduct


class RateFactor(ControlCallback, abc.ABC):
    """The base class of learning rate schedules: callbacks that each multiply the rate by a factor.

    ```
    rate at position e = base * product over the callbacks of factor(e)
    e: the position in epochs; 2.5 is the middle of the third
    ```

    The order of the callbacks does not matter. The base is the rate or `LearningRateSchedule` that
    the optimizer was given, and is what saved files hold. In batch hooks `optimizer.learning_rate`
    is the step's rate; in all other hooks it is the base, so `min_lr` of `ReduceLROnPlateau` bounds
    the base. At the end of an epoch `logs["learning_rate"]` is the rate of its last batch.

    In epochs, `e` starts at `initial_epoch`; in steps, it is the optimizer's count of updates.
    Accumulated batches share one rate, as do the batches of one `steps_per_execution`.

    Args:
        momentum_correction: Whether velocities that contain the rate (SGD, RMSprop, LARS) are
            multiplied by new rate / old rate when the rate changes.
        unit: "epoch", or "step" if lengths and positions count the optimizer's updates. Defaults to
            `"epoch"`.

    Raises:
        ValueError: In `fit`, if a class of callback is given twice, or a schedule in epochs meets
            data of unknown length.

    Example:
        >>> class FromEpochTwo(RateFactor):
        ...     def factor(self, epoch):
        ...         return 1.0 if epoch < 2 else 0.1
        >>> history = model.fit(x, y, epochs=3, verbose=0, callbacks=[FromEpochTwo()])
    """

    needs_steps = True
    resizes_batches = False

    def __init__(self, momentum_correction: bool = True, *, unit: str = "epoch") -> None:
        super().__init__()
        patch_logged_rate()
        self._set_unit(unit)
        self.momentum_correction = momentum_correction
        self._product: RateProduct | None = None

    @abc.abstractmethod
    def factor(self, epoch: float) -> float:
        """Returns the factor at a training position, in the callback's `unit`."""

    def _prepare_epoch(self, epoch: int) -> None:
        """Makes `factor` valid for an epoch; it may be called more than once."""

    def _prepare_step(self) -> bool:
        """Runs after all callbacks, just before a step; returns whether the factor has changed."""
        return False

    def get_state(self) -> dict[str, object]:
        return {} if self._product is None else self._product.get_state()

    def set_state(self, state: dict[str, Any]) -> None:
        if self._product is not None:
            self._product.set_state(state)

    def on_train_begin(self, logs: dict[str, float] | None = None) -> None:
        self._check_unit()
        # The first of a `fit`'s callbacks creates the product, and the others find it on the model.
        product = RateProduct.of(self.model)
        if product is None or product.params is not self.params:
            RateProduct.close(self.model)  # of a `fit` that was interrupted
            product = RateProduct(self.model, self.params)
        self._product = product
        self._product.add(self)

    def on_train_batch_begin(self, batch: int, logs: dict[str, float] | None = None) -> None:
        if self._product is not None:
            self._product.move_to(self._epoch, batch)

    def on_epoch_end(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        if self._product is None:
            return
        if logs is not None:
            logs["learning_rate"] = self._product.rate
        # `Fit` has done this already, unless a custom loop calls the callback directly.
        self._product.end_epoch()

    def on_train_end(self, logs: dict[str, float] | None = None) -> None:
        if self._product is not None and RateProduct.of(self.model):
            self._product.end_fit()
            RateProduct.close(self.model)
        self._product = None

    def on_fit_exit(self) -> None:
        """Runs when `fit` returns or raises."""
        RateProduct.close(self.model)
        self._product = None
