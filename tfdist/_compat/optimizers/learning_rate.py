"""The learning rate of an optimizer, and the momentum buffers that are proportional to it."""

from __future__ import annotations

import math
from collections.abc import Callable

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.nested import innermost, leaves
from tfdist._compat.variable_info import VariableInfo
from tfdist._compat.variables import local_buffers, read_number, scalar, unwrap
from tfdist.errors import UnsupportedError


def rate_variable(optimizer: keras.optimizers.Optimizer) -> tf.Variable:
    """Returns the learning rate variable; refuses an optimizer without one."""
    if not has_rate_variable(optimizer):
        raise UnsupportedError(
            "This needs an optimizer with one learning rate that can be set. Pass the optimizer a "
            "float, and express any schedule as a callback, such as CosineAnnealing.",
            learning_rate=None if _rate(optimizer) is None else type(_rate(optimizer)).__name__,
            optimizer=type(innermost(optimizer)).__name__,
        )
    variable = unwrap(_rate(optimizer))
    # A legacy optimizer may return the variable that `ScaledRate` shows to callbacks.
    return VariableInfo.base.get(variable, variable)


def has_schedule(optimizer: keras.optimizers.Optimizer) -> bool:
    return isinstance(_rate(optimizer), keras.optimizers.schedules.LearningRateSchedule)


def has_rate_variable(optimizer: keras.optimizers.Optimizer) -> bool:
    return hasattr(unwrap(_rate(optimizer)), "assign")


def current_learning_rate(optimizer: keras.optimizers.Optimizer) -> float:
    """Returns the learning rate of the next step.

    A schedule is evaluated at the optimizer's step counter.
    """
    if has_rate_variable(optimizer):
        return read_number(rate_variable(optimizer))
    schedule = _rate(optimizer)
    return float(schedule(count_variable(optimizer))) if callable(schedule) else math.nan


def count_updates(optimizer: keras.optimizers.Optimizer) -> int:
    """Returns the number of updates so far; accumulated batches count as one."""
    return int(unwrap(innermost(optimizer).iterations).numpy())


def count_variable(optimizer: keras.optimizers.Optimizer) -> tf.Variable:
    """Returns the variable in which an optimizer counts its steps."""
    if KERAS_3 and isinstance(optimizer, keras.optimizers.LossScaleOptimizer):
        # In Keras 3.8 this wrapper has a counter of its own, which stays at 0.
        return count_variable(optimizer.inner_optimizer)
    iterations = unwrap(optimizer.iterations)
    if hasattr(iterations, "assign"):
        return iterations
    # With `gradient_accumulation_steps`, Keras 3's `iterations` is a quotient of the counter.
    return unwrap(innermost(optimizer)._iterations)


def _rate(optimizer: keras.optimizers.Optimizer) -> object:
    inner = innermost(optimizer)
    # A legacy optimizer creates the variable on first access; one that wraps a list of others has
    # none.
    is_legacy = not KERAS_3 and hasattr(inner, "_hyper")
    return getattr(inner, "lr" if is_legacy else "_learning_rate", None)


def velocities(optimizer: keras.optimizers.Optimizer) -> list[tf.Variable]:
    """Returns the momentum buffers that hold past gradients multiplied by their learning rates."""
    return [unwrap(variable) for inner in leaves(optimizer) for variable in _velocities(inner)]


def _velocities(inner: keras.optimizers.Optimizer) -> list[tf.Variable]:
    if hasattr(inner, "velocities"):
        return list(inner.velocities())
    if isinstance(inner, keras.optimizers.SGD | keras.optimizers.RMSprop):
        return list(getattr(inner, "momentums", None) or getattr(inner, "_momentums", None) or [])
    if not KERAS_3 and isinstance(
        inner, keras.optimizers.legacy.SGD | keras.optimizers.legacy.RMSprop
    ):
        return [slots["momentum"] for slots in inner._slots.values() if "momentum" in slots]
    return []


def create_rescaler(velocities: list[tf.Variable]) -> Callable[[float], None]:
    """Returns a compiled function that multiplies velocities by a number."""
    buffers = [copy for variable in velocities for copy in local_buffers(variable)]
    if not buffers:
        return lambda factor: None

    @tf.function(autograph=False, input_signature=[tf.TensorSpec([], tf.float32)])
    def rescale(factor: tf.Tensor) -> None:
        for buffer in buffers:
            buffer.assign(buffer * tf.cast(factor, buffer.dtype), read_value=False)

    compiled = rescale.get_concrete_function()
    return lambda factor: compiled(scalar(factor, tf.float32))
