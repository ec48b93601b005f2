"""What callbacks of the learning rate have in common."""

from __future__ import annotations

import abc
import math
import weakref
from typing import Any, ClassVar

from tfdist._compat.optimizers.learning_rate import make_mover, rate_variable, velocities
from tfdist._compat.variables import read_number, write_number
from tfdist.callbacks._parts.steering import Steering

# What a float32 variable gives back of the number that it was given.
_SAME = 1e-6


class RateFactor(Steering, abc.ABC):
    """Multiplies the learning rate by a factor of its own.

    ```
    rate at place e  =  base * product over the callbacks of factor(e)         e: epochs, a fraction within one
    ```

    The order of the callbacks does not matter. The base is what the optimizer was given; between epochs, and after `fit`, the
    optimizer holds the base. `e` is what `fit` is told: it goes on from `initial_epoch`, whatever the optimizer has counted before.
    It is that of the next update: batches whose gradients are added up have one rate, and so have the `steps_per_execution` batches
    that Keras runs at once. At the end of an epoch `logs["learning_rate"]` is the rate of its last batch.

    Args:
        momentum_correction: When the rate changes, whether velocities that have the old rate in them (SGD, RMSprop, LARS) are
            multiplied by new / old.

    Raises:
        ValueError: In `fit`, if the optimizer's rate is a schedule, two callbacks of one class are given, or the steps of an epoch
            are not known.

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
        """The factor at a place in training."""

    def get_state(self) -> dict[str, Any]:
        return {} if self._product is None else self._product.get_state()

    def set_state(self, state: dict[str, Any]) -> None:
        if self._product is not None:
            self._product.set_state(state)

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        product = RateProduct.of_models.get(self.model)
        if product is not None and product.params is not self.params:
            product.rest()  # its fit was interrupted
            product = None
        self._product = RateProduct.of_models[self.model] = product or RateProduct(self.model.optimizer, self.params)
        self._product.join(self)

    def on_train_batch_begin(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        if self._product is not None:
            self._product.move_to(self._epoch, batch)

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        if self._product is None:
            return
        if logs is not None:
            logs["learning_rate"] = self._product.rate
        self._product.rest()

    def on_train_end(self, logs: dict[str, Any] | None = None) -> None:
        if self._product is not None:
            self._product.rest()
        self._product = None
        RateProduct.of_models.pop(self.model, None)


class RateProduct:
    """The learning rate of a model during one `fit`: the base between epochs, so that files written there hold the base.

    Callbacks of Keras that set the rate between epochs, such as `ReduceLROnPlateau`, set the base.
    """

    of_models: ClassVar[weakref.WeakKeyDictionary[Any, RateProduct]] = weakref.WeakKeyDictionary()

    def __init__(self, optimizer: Any, params: dict[str, Any]) -> None:
        self._optimizer, self.params = optimizer, params  # Keras gives all callbacks of a `fit` the same `params`
        self._variable = rate_variable(optimizer)
        self.owners: list[RateFactor] = []
        # That of the last batch.
        self.rate = self._base = read_number(self._variable)
        self._place: tuple[int, int] | None = None
        # What velocities are in proportion to: the rate without the factors that do not want them corrected.
        self._in_velocities: float | None = None
        self._mover: Any = None

    def join(self, owner: RateFactor) -> None:
        """Adds a factor."""
        name = type(owner).__name__
        if any(type(other) is type(owner) for other in self.owners):
            raise ValueError(f"Each factor of the learning rate has one owner. Received: {name} twice in `callbacks`.")
        self.owners.append(owner)

    def move_to(self, epoch: int, batch: int) -> None:
        """Sets the rate of a batch; only the first of several calls for the same batch does anything."""
        if self._place == (epoch, batch):
            return
        self._take_over()
        self._place = (epoch, batch)
        needs_steps = any(owner.needs_steps for owner in self.owners)
        position = self.owners[0].place_of_update(batch) if needs_steps else float(epoch)
        factors = {owner: owner.factor(position) for owner in self.owners}
        corrected = self._base * math.prod(factor for owner, factor in factors.items() if owner.momentum_correction)
        self.rate = self._base * math.prod(factors.values())
        before, self._in_velocities = self._in_velocities, corrected
        if before and abs(corrected - before) > _SAME * before:
            self._mover = self._mover or make_mover(self._variable, velocities(self._optimizer))
            self._mover(self.rate, corrected / before)
        else:
            write_number(self._variable, self.rate)

    def rest(self) -> None:
        """Gives the optimizer its base rate."""
        self._take_over()
        if self._place is not None:
            write_number(self._variable, self._base)
        self._place = None

    def get_state(self) -> dict[str, Any]:
        """What a checkpoint keeps: in the middle of an epoch the optimizer's own variable does not hold the base."""
        return {"in_velocities": self._in_velocities, "base": None if self._place is None else self._base}

    def set_state(self, state: dict[str, Any]) -> None:
        """Goes on from what `get_state` returned."""
        self._in_velocities = state.get("in_velocities")
        if self._place is None:
            if state.get("base") is not None:
                write_number(self._variable, state["base"])
            self._base = read_number(self._variable)

    def _take_over(self) -> None:
        """Makes what another callback has set the base: a rate between epochs, and the change of a rate within one."""
        found = read_number(self._variable)
        now = self.rate if self._place is not None else self._base
        if abs(found - now) > _SAME * abs(now):
            self._base = found if self._place is None or now == 0 else self._base * found / now
