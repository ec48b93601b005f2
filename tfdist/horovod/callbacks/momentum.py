"""Lets a callback change an optimizer's momentum, which Keras traces as a constant."""

from __future__ import annotations

import functools

import tensorflow as tf
from tensorflow.python.ops.resource_variable_ops import ResourceVariable

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.interception import unconverted
from tfdist._compat.optimizers.nested import innermost
from tfdist._compat.variables import read_number, write_number
from tfdist.attached import Field, Record
from tfdist.optimizers.lars import LARS


class _UpdateInfo(Record):
    """An optimizer's `update_step`; on the optimizer, Keras would save the variable."""

    momentum = Field[tf.Variable]()


class _MomentumInfo(Record):
    """A momentum variable, which several callbacks may correct for the same batch."""

    uncorrected = Field[float | None](None)


class _Momentum(ResourceVariable):
    """A positive momentum. Optimizers compare it with 0 in Python, to see if they have one."""

    def __gt__(self, zero: object) -> bool:
        return True

    def __ne__(self, zero: object) -> bool:
        return True


def momentum_variable(model: keras.Model) -> tf.Variable | None:
    """Returns the variable from which the model's steps read their momentum; None without one."""
    optimizer = innermost(model.optimizer)
    momentum = getattr(optimizer, "momentum", 0)
    if isinstance(momentum, tf.Variable):  # a legacy optimizer of Keras 2
        return momentum
    # Only their velocities contain the learning rate.
    if not momentum or not isinstance(
        optimizer, keras.optimizers.SGD | keras.optimizers.RMSprop | LARS
    ):
        return None
    if not _UpdateInfo.momentum.is_set(optimizer.update_step):
        _read_from_variable(optimizer, _Momentum(float(momentum), trainable=False))
        model.make_train_function(force=True)
    variable = _UpdateInfo(optimizer.update_step).momentum
    variable.assign(momentum)
    return variable


def correct_momentum(variable: tf.Variable, factor: float) -> None:
    """Multiplies a momentum until `restore_momentum`."""
    value = read_number(variable)
    if _MomentumInfo(variable).uncorrected is None:
        _MomentumInfo(variable).uncorrected = value
    write_number(variable, value * factor)


def restore_momentum(variable: tf.Variable) -> None:
    """Undoes all corrections."""
    value = _MomentumInfo.uncorrected.pop(variable, None)
    if value is not None:
        write_number(variable, value)


def _read_from_variable(optimizer: keras.optimizers.Optimizer, variable: tf.Variable) -> None:
    """Swaps it in only during an update, so that the config and saved files keep the number."""
    original = optimizer.update_step

    @unconverted
    @functools.wraps(original)
    def update_step(*args: object, **kwargs: object) -> object:
        number = optimizer.momentum
        object.__setattr__(optimizer, "momentum", variable)
        try:
            return original(*args, **kwargs)
        finally:
            object.__setattr__(optimizer, "momentum", number)

    _UpdateInfo(update_step).momentum = variable
    object.__setattr__(optimizer, "update_step", update_step)
