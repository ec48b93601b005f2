"""Combines the learning rate callbacks of a `fit`, whatever their order."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Mapping
from typing import cast, Protocol

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.learning_rate import count_updates
from tfdist._compat.variables import write_number
from tfdist.attached import NotCopied
from tfdist.callbacks._parts.momentum_correction import MomentumCorrection
from tfdist.errors import InvalidArgumentError
from tfdist.integration.fit.hooks import TrainingInfo
from tfdist.integration.optimizers.scaled_rate import ScaledRate

_RESTART = 10  # no warm-up raises the rate by more in one step


class Factor(Protocol):
    """What the product needs of `RateFactor`."""

    momentum_correction: bool
    needs_steps: bool
    resizes_batches: bool
    _counts_updates: bool

    def factor(self, epoch: float) -> float: ...

    def place_of_update(self, batch: int) -> float: ...

    def _prepare_epoch(self, epoch: int) -> None: ...

    def _prepare_step(self) -> bool: ...


class RateProduct(NotCopied):
    """The learning rate of a model during one `fit`; `Fit` calls it around all callbacks.

    The rate is the optimizer's base rate times one factor from each `RateFactor`. `ScaledRate` puts
    this product into the optimizer for the length of a step, and `MomentumCorrection` rescales the
    velocities when the rate changes.

    ```
    move_to       in the first factor's `on_train_batch_begin`, so that later hooks see the rate
    begin_step    after all these hooks, which may have changed the base
    end_step      before all `on_train_batch_end` hooks
    look_ahead    before all `on_epoch_end` hooks, which may save the velocities
    ```

    Attributes:
        params: The callbacks' `params`. Keras gives all callbacks of a `fit` the same dictionary,
            so it identifies the `fit`.
        rate: The rate of the last step.
    """

    def __init__(self, model: keras.Model, params: dict[str, object]) -> None:
        self._optimizer = model.optimizer
        self.params = params
        self.owners: list[Factor] = []
        self._scaled = ScaledRate(model)
        self._momentum = MomentumCorrection(model.optimizer)
        self.rate = self._scaled.value()
        self._position: tuple[int, int] | None = None  # epoch and batch; None between epochs
        self._factors: list[float] = []
        self.is_in_hooks = False
        self._first_base: float | None = None
        self._rate_of_step = self.rate
        # The rate that the last step gave velocities, and the factor that the next epoch will.
        self._in_last_step: float | None = None
        self._next_factor = 0.0
        TrainingInfo.learning_rate.put(model, self)

    @classmethod
    def of(cls, model: keras.Model | None) -> RateProduct | None:
        """Returns the product of a model that trains with learning rate callbacks, or None."""
        product = TrainingInfo(model).learning_rate
        return product if isinstance(product, cls) else None

    @property
    def variable(self) -> tf.Variable:
        """The variable through which a step gets the product."""
        return self._scaled.variable

    @property
    def rate_in_velocities(self) -> float:
        """The rate that momentum is corrected for; 0 if it is unknown."""
        return self._momentum.rate or 0.0

    def add(self, owner: Factor) -> None:
        """Adds a callback's factor."""
        if any(type(other) is type(owner) for other in self.owners):
            raise InvalidArgumentError(
                "Pass `fit` only one learning rate callback of each class.",
                duplicate=type(owner).__name__,
            )
        self.owners.append(owner)

    def begin_epoch(self) -> None:
        """Records the first base rate of the `fit`.

        It runs after a backup is restored, and before a scheduler changes the rate.
        """
        if self._first_base is None:
            self._first_base = self._scaled.base

    @contextlib.contextmanager
    def in_batch_hooks(self) -> Iterator[None]:
        """Encloses the batch hooks, which read the step's rate but save the base rate to files."""
        self.is_in_hooks = True
        try:
            with self.showing_rate(self._position is not None):
                yield
        finally:
            self.is_in_hooks = False

    @contextlib.contextmanager
    def showing_rate(self, is_shown: bool = True) -> Iterator[None]:
        self._scaled.release()
        self._scaled.is_shown = is_shown
        try:
            yield
        finally:
            self._scaled.is_shown = False
            self._scaled.release()

    def move_to(self, epoch: int, batch: int) -> None:
        """Computes the factors of a batch; repeated calls for the same batch do nothing."""
        if self._position == (epoch, batch):
            return
        self._scaled.release()
        if self._position is None:
            self._prepare_epoch(epoch)
        self._position = (epoch, batch)
        self._compute_factors(epoch, batch)
        if self.is_in_hooks:
            self._scaled.is_shown = True
        else:  # a custom loop calls the callbacks itself
            self.begin_step()
            self.rate = self._rate_of_step

    def begin_step(self) -> None:
        """Applies the factors, after all callbacks have run."""
        if self._position is None:
            return
        # A list, since `any` would stop early, and `_prepare_step` may be a collective.
        have_changed = [owner._prepare_step() for owner in self.owners]
        if any(have_changed):
            self._compute_factors(*self._position)
        self._scaled.begin_step()
        self._rate_of_step = self._scaled.value()

        corrected = self._corrected(self._factors)
        # A run that continues may have velocities from an earlier `fit` or a file, whose rate must
        # be known before they can be rescaled.
        continues = self._position[0] > 0 or any(owner._counts_updates for owner in self.owners)
        if self._momentum.rate is None and continues:
            self._momentum.continue_at((self._first_base or self._scaled.base) * corrected)
        has_stepped = self._in_last_step is not None
        self._in_last_step = self._scaled.base * corrected
        self._momentum.rescale_to(self._in_last_step, has_stepped=has_stepped)

    def end_step(self) -> None:
        """Records the rate of the step that has ended.

        `begin_step` is too early for that: with data of unknown length, Keras begins one more step
        than it takes.
        """
        self.rate = self._rate_of_step
        self._scaled.check_was_used()

    def end_epoch(self) -> None:
        self._scaled.release()
        self._position = None

    def look_ahead(self, epoch: int) -> None:
        """Corrects momentum for the next epoch now, before callbacks save it.

        Keras's files cannot tell a resumed run which rate their velocities have.
        """
        if self._in_last_step is None:
            return
        position = self._place(epoch - 1, None)
        self._prepare_epoch(epoch)
        # A user's schedule may have state, or not be defined yet.
        factors = [
            self._factor_of(owner, position) if _is_built_in(owner) else last
            for owner, last in zip(self.owners, self._factors, strict=True)
        ]
        self._next_factor = self._corrected(factors)
        # A finished model that is fine-tuned must not start with the momentum of a warm restart.
        current = self._corrected(self._factors)
        if epoch == self.params.get("epochs") and self._next_factor > _RESTART * current:
            self._next_factor = current
        self.follow_base()

    def follow_base(self) -> None:
        """Corrects momentum for a base that has changed between two epochs."""
        rate = self._scaled.base * self._next_factor
        # `_next_factor` is 0 before `look_ahead`, and a rate of 0 would erase the velocities.
        if rate and self._momentum.rate:
            self._momentum.rescale_to(rate)

    def end_fit(self) -> None:
        """Undoes `look_ahead`, since the next `fit` may not continue this one."""
        if self._in_last_step is not None:
            self._momentum.rescale_to(self._in_last_step)
            self._momentum.end_fit()

    @classmethod
    def close(cls, model: keras.Model) -> None:
        """Leaves a model's optimizer with its base rate."""
        if product := cls.of(model):
            TrainingInfo.learning_rate.pop(model, None)
            product.end_epoch()
            product._scaled.detach(model)

    def get_state(self) -> dict[str, object]:
        """Returns the state to save.

        It includes the base rate only within a step, where an elastic job may ask for the state.
        """
        base = self._scaled.base if self._scaled.is_applied else None
        return {"in_velocities": self._momentum.rate, "base": base}

    def set_state(self, state: Mapping[str, float | None]) -> None:
        """Restores the result of `get_state`."""
        self._momentum.rate = state.get("in_velocities")
        base = state.get("base")
        if base is not None and not self._scaled.is_applied:
            write_number(self._scaled.variable, base)

    def _prepare_epoch(self, epoch: int) -> None:
        # Other callbacks may depend on the batch size, so those that resize batches run first.
        for owner in sorted(self.owners, key=lambda owner: not owner.resizes_batches):
            owner._prepare_epoch(epoch)

    def _compute_factors(self, epoch: int, batch: int) -> None:
        position = self._place(epoch, batch)
        self._factors = [self._factor_of(owner, position) for owner in self.owners]
        self._scaled.factor = math.prod(self._factors)

    def _place(self, epoch: int, batch: int | None) -> float:
        """Returns the position in epochs; a batch of None is the end of the epoch."""
        if not any(owner.needs_steps and not owner._counts_updates for owner in self.owners):
            return float(epoch + (batch is None))
        steps = self.params.get("steps")
        return self.owners[0].place_of_update(cast(int, steps) if batch is None else batch)

    def _factor_of(self, owner: Factor, position: float) -> float:
        return owner.factor(count_updates(self._optimizer) if owner._counts_updates else position)

    def _corrected(self, factors: list[float]) -> float:
        pairs = zip(self.owners, factors, strict=True)
        return math.prod(factor for owner, factor in pairs if owner.momentum_correction)


def _is_built_in(owner: Factor) -> bool:
    return type(owner).factor.__module__.startswith("tfdist.")
