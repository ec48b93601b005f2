"""Multiplies an optimizer's learning rate by a factor, while its state keeps the base rate.

```
                                 the optimizer's state   `optimizer.learning_rate`
a step runs                      base * factor           base * factor
callbacks' hooks around a step   base                    base * factor, in a separate variable
at any other time                base                    base
```

Steps read the optimizer's own rate variable, so steps that were traced earlier stay valid. A
`LearningRateSchedule` has no such variable. Its value is multiplied by an extra variable, which
holds the factor and is never saved.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.learning_rate import (
    count_updates,
    current_learning_rate,
    has_schedule,
    rate_variable,
)
from tfdist._compat.optimizers.nested import innermost
from tfdist._compat.patches import Patch, patch
from tfdist._compat.variable_info import VariableInfo
from tfdist._compat.variables import internal, read_number, unwrap, write_number
from tfdist.attached import Field, NotCopied, Record
from tfdist.comm.tensors import host_variable
from tfdist.errors import UnsupportedError
from tfdist.integration.optimizers.gradient_hook import retrace_train_step
from tfdist.step.runner import runner_of

TOLERANCE = 1e-6  # the relative rounding error of a float32 variable


class _RateInfo(Record):
    """Attributes by which the `ScaledRate` is found, since an optimizer does not know its model."""

    scaled_rate = Field["ScaledRate | None"](None)
    """Set on a model while it trains, and on the variable that is scaled."""
    rate_multiplier = Field["_Multiplier | None"](None)
    """Set on an optimizer whose learning rate is a schedule."""


class ScaledRate(NotCopied):
    """The learning rate of a model's optimizer during one `fit`.

    Attributes:
        factor: What the next step multiplies the base by.
        is_shown: Whether `optimizer.learning_rate` includes the factor between steps.
    """

    def __init__(self, model: keras.Model) -> None:
        patch_learning_rate()
        self._optimizer = model.optimizer
        self._runner = runner_of(model.distribute_strategy)
        self._multiplier = _Multiplier.of(model) if has_schedule(model.optimizer) else None
        self.variable = (
            self._multiplier.variable if self._multiplier else rate_variable(model.optimizer)
        )
        self.factor = 1.0
        self.is_shown = False
        self._applied: tuple[float, float] | None = None  # the base, and the product
        self._view: tf.Variable | None = None
        self._in_view: float | None = None
        _RateInfo.scaled_rate.put(model, self)
        # A callback may train another model with the same optimizer.
        self._outer = _rate_with(self.variable)
        _RateInfo.scaled_rate.put(self.variable, self)

    def detach(self, model: keras.Model) -> None:
        """Disconnects this object from the model and the rate variable; call `release` first."""
        _RateInfo.scaled_rate.pop(model, None)
        if _rate_with(self.variable) is self:
            _RateInfo.scaled_rate.put(self.variable, self._outer)

    @property
    def is_applied(self) -> bool:
        return self._applied is not None

    @property
    def base(self) -> float:
        """The rate without the factor; 1 for a schedule."""
        return self._applied[0] if self._applied else read_number(self.variable)

    def value(self) -> float:
        """Returns the learning rate of the next step."""
        base = current_learning_rate(self._optimizer) if self._multiplier else self.base
        return base * self.factor

    def apply(self) -> None:
        """Makes steps use the factor."""
        self.release()
        base = self.base
        self._applied = base, base * self.factor
        if self.factor != 1:
            write_number(self.variable, base * self.factor)

    def release(self) -> None:
        """Puts the base rate back into the variable, undoing `apply`.

        If other code has changed the scaled rate meanwhile, the base changes in proportion: halving
        the scaled rate halves the base.
        """
        if self._in_view is not None:
            base = _in_proportion(self.base, self._in_view, read_number(self._view))
            if base != self.base:
                with self._runner.recording_assignment(self.variable):
                    write_number(self.variable, base)
            self._in_view = None
        if self._applied is not None:
            base, product = self._applied
            if product != base:
                actual = read_number(self.variable)
                write_number(self.variable, _in_proportion(base, product, actual))
            self._applied = None

    def check_was_used(self) -> None:
        """Raises if an update has ignored the factor of a schedule."""
        multiplier = self._multiplier
        if multiplier and not multiplier.was_read:
            if count_updates(self._optimizer) > multiplier.updates_before_step:
                raise UnsupportedError(
                    "This step has ignored the factor of its LearningRateSchedule: it was traced "
                    "earlier, or its optimizer evaluates the schedule in its own way. Pass the "
                    "optimizer a float, and express the schedule as a callback.",
                    optimizer=type(innermost(self._optimizer)).__name__,
                )

    def begin_step(self) -> None:
        self.apply()
        if self._multiplier and not self._multiplier.was_read:
            self._multiplier.updates_before_step = count_updates(self._optimizer)

    def view(self) -> tf.Variable:
        """Returns a separate variable that holds base * factor, for a callback to read or assign.

        The optimizer's own variable must keep the base, since a batch hook may save the model.
        """
        self.release()
        if self._view is None:
            self._view = host_variable(0.0, self.variable.dtype)
            if KERAS_3:
                self._view = keras.Variable(self._view, trainable=False, name="learning_rate")
            VariableInfo(unwrap(self._view)).base = self.variable
        self._in_view = self.value()
        write_number(self._view, self._in_view)
        return self._view


def _in_proportion(base: float, expected: float, actual: float) -> float:
    """Returns the new base after other code changed base * factor from `expected` to `actual`."""
    # Smaller numbers underflow in float32.
    if math.isclose(actual, expected, rel_tol=TOLERANCE, abs_tol=1e-37):
        return base
    return base * actual / expected if expected else actual


@contextlib.contextmanager
def applying_rate(model: keras.Model, *, only_if_shown: bool = False) -> Iterator[None]:
    """Applies the last step's factor within this context, for updates between two steps.

    Such updates happen when a pipeline finishes the batches that are still in flight.
    """
    rate = _RateInfo(model).scaled_rate
    with contextlib.ExitStack() as stack:
        if rate is not None and not rate.is_applied and (rate.is_shown or not only_if_shown):
            rate.apply()
            stack.callback(rate.release)
        yield


def release_rate(model: keras.Model) -> None:
    """Restores the base rate after a step that has raised an error or run out of data."""
    if rate := _RateInfo(model).scaled_rate:
        rate.release()


def allow_unused_rate(optimizer: keras.optimizers.Optimizer) -> None:
    """Exempts a rank that updates no variable from `check_was_used`; other ranks still check.

    Keras 2 reads the rate only when it updates a variable.
    """
    multiplier = _RateInfo(innermost(optimizer)).rate_multiplier
    if multiplier is not None:
        multiplier.was_read = True


class _Multiplier(NotCopied):
    """The variable by which a schedule's value is multiplied; it is 1 between steps.

    It outlives a `fit`, because the traced steps that read it do too.
    """

    def __init__(self, strategy: tf.distribute.Strategy) -> None:
        with strategy.scope():
            self.variable = internal(tf.Variable(1.0, trainable=False, name="learning_rate_factor"))
        self.was_read = False
        self.updates_before_step = 0

    @classmethod
    def of(cls, model: keras.Model) -> _Multiplier:
        optimizer = innermost(model.optimizer)
        multiplier = _RateInfo(optimizer).rate_multiplier
        if multiplier is None:
            multiplier = cls(model.distribute_strategy)
            _RateInfo.rate_multiplier.put(optimizer, multiplier)
            retrace_train_step(model)  # an earlier trace does not read the new variable
        return multiplier


def _rate_with(variable: object) -> ScaledRate | None:
    return _RateInfo.scaled_rate.get_own(variable, None)


def _shown_rate(variable: object) -> ScaledRate | None:
    rate = _rate_with(unwrap(variable))
    is_shown = rate is not None and rate.is_shown and not rate.is_applied
    # A trace must capture the optimizer's own variable, since steps do not update the view.
    return rate if is_shown and tf.executing_eagerly() else None


def _viewed(value: object) -> object:
    rate = _shown_rate(value)
    return value if rate is None else rate.view()


def _multiplied(optimizer: keras.optimizers.Optimizer, value: tf.Tensor) -> tf.Tensor:
    multiplier = _RateInfo(optimizer).rate_multiplier
    if multiplier is None or not has_schedule(optimizer):
        return value
    rate = _rate_with(multiplier.variable)
    # Between steps the multiplier is 1, and a read does not count for `check_was_used`.
    if tf.executing_eagerly() and not (rate and rate.is_applied):
        return value * rate.factor if rate and rate.is_shown else value
    multiplier.was_read = True
    value = tf.convert_to_tensor(value)
    return value * tf.cast(multiplier.variable, value.dtype)


def _assign(variable: object, value: object, assign_base: Callable[[], None]) -> None:
    rate = _shown_rate(variable)
    if rate is None or callable(value):
        assign_base()
    else:
        rate.view().assign(value)
        rate.release()


@patch(
    "An optimizer has one learning rate, which it both applies and saves.",
    targets={
        "keras.optimizers.Optimizer": ["learning_rate"],
        "keras.optimizers.legacy.Optimizer": ["_get_hyper", "_set_hyper", "_decayed_lr"],
    },
)
def patch_learning_rate(patch: Patch) -> None:
    """Makes `optimizer.learning_rate` follow the table in this module's docstring."""
    original = keras.optimizers.Optimizer.learning_rate

    @tf.autograph.experimental.do_not_convert
    def read(self: keras.optimizers.Optimizer) -> object:
        return _viewed(_multiplied(self, original.fget(self)))

    @tf.autograph.experimental.do_not_convert
    def write(self: keras.optimizers.Optimizer, value: object) -> None:
        _assign(getattr(self, "_learning_rate", None), value, lambda: original.fset(self, value))

    patch.set(keras.optimizers.Optimizer, "learning_rate", property(read, write))
    if not KERAS_3:
        _patch_legacy_optimizers(patch)


def _patch_legacy_optimizers(patch: Patch) -> None:
    legacy = keras.optimizers.legacy.Optimizer
    get_hyper = legacy._get_hyper
    set_hyper = legacy._set_hyper
    decayed_rate = legacy._decayed_lr

    def read(self: keras.optimizers.Optimizer, name: str, dtype: object = None) -> object:
        value = _viewed(get_hyper(self, name))
        return tf.cast(value, dtype) if dtype and not callable(value) else value

    def write(self: keras.optimizers.Optimizer, name: str, value: object) -> None:
        _assign(self._hyper.get(name), value, lambda: set_hyper(self, name, value))

    def read_in_step(self: keras.optimizers.Optimizer, var_dtype: tf.DType) -> tf.Tensor:
        return _multiplied(self, decayed_rate(self, var_dtype))

    for name, method in {
        "_get_hyper": read,
        "_set_hyper": write,
        "_decayed_lr": read_in_step,
    }.items():
        patch.set(legacy, name, tf.autograph.experimental.do_not_convert(method))
