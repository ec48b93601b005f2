"""The base class of learning rate callbacks, and the product of their factors."""

from __future__ import annotations

import abc
import math
import weakref
from collections.abc import Callable
from typing import Any, ClassVar

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.learning_rate import create_rate_setter, rate_variable, velocities
from tfdist._compat.variables import read_number, write_number
from tfdist.callbacks._parts.control_callback import ControlCallback
from tfdist.errors import InvalidArgumentError

_TOLERANCE = 1e-6  # the relative rounding error of a float32 variable


class RateFactor(ControlCallback, abc.ABC):
    """The base class of learning rate schedules: callbacks that each multiply the rate by a factor.

    ```
    rate at position e = base * product over the callbacks of factor(e)
    e: epochs, a fraction within one
    ```

    The order of the callbacks does not matter. The base is the rate that the optimizer was given;
    it holds that rate between epochs and after `fit`. `e` comes from `fit`: it starts at
    `initial_epoch`, whatever the optimizer's iteration count. It is the position of the next
    update, so accumulated batches share one rate, as do the batches of one `steps_per_execution`.
    At the end of an epoch `logs["learning_rate"]` is the rate of its last batch.

    Args:
        momentum_correction: Whether velocities that contain the rate (SGD, RMSprop, LARS) are
            multiplied by new / old when it changes.

    Raises:
        ValueError: In `fit`, if the optimizer has a schedule, a class of callback is given twice,
            or the steps per epoch are unknown.

    Example:
        >>> class FromEpochTwo(RateFactor):
        ...     def factor(self, epoch):
        ...         return 1.0 if epoch < 2 else 0.1
        >>> history = model.fit(x, y, epochs=3, verbose=0, callbacks=[FromEpochTwo()])
    """

    needs_steps = True

    def __init__(self, momentum_correction: bool = True) -> None:
        super().__init__()
        self.momentum_correction = momentum_correction
        self._product: RateProduct | None = None

    @abc.abstractmethod
    def factor(self, epoch: float) -> float:
        """Returns the factor at a training position, in epochs."""

    def get_state(self) -> dict[str, object]:
        return {} if self._product is None else self._product.get_state()

    def set_state(self, state: dict[str, Any]) -> None:
        if self._product is not None:
            self._product.set_state(state)

    def on_train_begin(self, logs: dict[str, float] | None = None) -> None:
        product = RateProduct.of_models.get(self.model)
        if product is not None and product.params is not self.params:
            product.restore_base()  # its fit was interrupted
            product = None
        if product is None:
            product = RateProduct(self.model.optimizer, self.params)
            RateProduct.of_models[self.model] = product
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
        self._product.restore_base()

    def on_train_end(self, logs: dict[str, float] | None = None) -> None:
        if self._product is not None:
            self._product.restore_base()
        self._product = None
        RateProduct.of_models.pop(self.model, None)


class RateProduct:
    """The learning rate of a model during one `fit`.

    Between epochs it is the base rate, so that saved files hold that.

    Keras callbacks that set the rate between epochs, such as `ReduceLROnPlateau`, set the base.
    """

    # Process-wide, since callbacks have no other way to find each other.
    of_models: ClassVar[weakref.WeakKeyDictionary[keras.Model, RateProduct]] = (
        weakref.WeakKeyDictionary()
    )

    def __init__(self, optimizer: keras.optimizers.Optimizer, params: dict[str, object]) -> None:
        self._optimizer = optimizer
        # Keras gives all callbacks of a `fit` the same `params`, so they identify the `fit`.
        self.params = params
        self._variable = rate_variable(optimizer)
        self.owners: list[RateFactor] = []
        self.rate = self._base = read_number(self._variable)  # `rate` is that of the last batch
        self._position: tuple[int, int] | None = None
        # The rate that velocities are proportional to: it omits the factors without momentum
        # correction.
        self._in_velocities: float | None = None
        self._mover: Callable[[float, float], None] | None = None

    def add(self, owner: RateFactor) -> None:
        """Adds a callback's factor."""
        if any(type(other) is type(owner) for other in self.owners):
            raise InvalidArgumentError(
                "Pass `fit` only one learning rate callback of each class.",
                duplicate=type(owner).__name__,
            )
        self.owners.append(owner)

    def move_to(self, epoch: int, batch: int) -> None:
        """Sets the rate of a batch; repeated calls for the same batch do nothing."""
        if self._position == (epoch, batch):
            return
        self._adopt_external_rate()
        self._position = (epoch, batch)
        needs_steps = any(owner.needs_steps for owner in self.owners)
        position = self.owners[0].place_of_update(batch) if needs_steps else float(epoch)
        factors = {owner: owner.factor(position) for owner in self.owners}
        corrected = self._base * math.prod(
            factor for owner, factor in factors.items() if owner.momentum_correction
        )
        self.rate = self._base * math.prod(factors.values())
        before = self._in_velocities
        self._in_velocities = corrected
        if before and abs(corrected - before) > _TOLERANCE * before:
            if self._mover is None:
                self._mover = create_rate_setter(self._variable, velocities(self._optimizer))
            self._mover(self.rate, corrected / before)
        else:
            write_number(self._variable, self.rate)

    def restore_base(self) -> None:
        """Sets the optimizer back to its base rate."""
        self._adopt_external_rate()
        if self._position is not None:
            write_number(self._variable, self._base)
        self._position = None

    def get_state(self) -> dict[str, object]:
        """Returns the state to save in a checkpoint.

        Within an epoch it includes the base rate, which the optimizer's variable does not hold
        then.
        """
        return {
            "in_velocities": self._in_velocities,
            "base": None if self._position is None else self._base,
        }

    def set_state(self, state: dict[str, Any]) -> None:
        """Restores the result of `get_state`."""
        self._in_velocities = state.get("in_velocities")
        if self._position is None:
            if state.get("base") is not None:
                write_number(self._variable, state["base"])
            self._base = read_number(self._variable)

    def _adopt_external_rate(self) -> None:
        """Updates the base if another callback has set the rate.

        Between epochs the new rate becomes the base. Within one, the base changes in proportion.
        """
        actual = read_number(self._variable)
        expected = self.rate if self._position is not None else self._base
        if abs(actual - expected) > _TOLERANCE * abs(expected):
            if self._position is None or expected == 0:
                self._base = actual
            else:
                self._base = self._base * actual / expected
