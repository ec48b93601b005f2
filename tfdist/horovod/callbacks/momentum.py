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
    """What tfdist attaches to an optimizer's `update_step` function.

    The momentum variable is kept here, since Keras would save it if it were on the optimizer.
    """

    momentum = Field[tf.Variable]()


class _MomentumInfo(Record):
    """What tfdist attaches to a momentum variable: its value before any correction.

    Several callbacks may correct the momentum for the same batch.
    """

    uncorrected = Field[float | None](None)


class _Momentum(ResourceVariable):
    """A momentum variable that always compares as greater than 0.

    Optimizers compare their momentum with 0 in Python, which a plain variable would not allow while
    a step is traced.
    """

    def __gt__(self, zero: object) -> bool:
        return True

    def __ne__(self, zero: object) -> bool:
        return True


def momentum_variable(model: keras.Model) -> tf.Variable | None:
    """Returns a variable from which the model's steps read the optimizer's momentum.

    Returns None if the optimizer has no momentum that needs correcting when the rate changes.
    """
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
    """Multiplies a momentum by `factor`, until `restore_momentum` is called."""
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
    """Makes an optimizer's updates read their momentum from `variable`.

    The variable replaces `optimizer.momentum` only during `update_step`, so that the optimizer's
    config and saved files still hold a number.
    """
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
