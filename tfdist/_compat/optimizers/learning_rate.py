"""The learning rate of an optimizer, and what is kept in proportion to it."""

import math
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.nested import innermost, leaves
from tfdist._compat.variables import copies, read_number, unwrap


def rate_variable(optimizer: Any) -> tf.Variable:
    """The variable of the learning rate; an error if the rate is a schedule, which only the optimizer steps on."""
    if not has_number_as_rate(optimizer):
        inner, rate = innermost(optimizer), _rate(optimizer)
        what = "no `learning_rate`" if rate is None else f"learning_rate={type(rate).__name__}"
        raise ValueError(
            "A callback can multiply a learning rate that is a number, not a schedule: the optimizer alone knows where a schedule "
            f"is. Give the optimizer a float, and the schedule as a callback, such as CosineAnnealing. Received: {what} of "
            f"{type(inner).__name__}."
        )
    return unwrap(_rate(optimizer))


def has_number_as_rate(optimizer: Any) -> bool:
    return hasattr(unwrap(_rate(optimizer)), "assign")


def rate_now(optimizer: Any) -> float:
    """The learning rate of the next step; that of a schedule, by the optimizer's count."""
    if has_number_as_rate(optimizer):
        return read_number(rate_variable(optimizer))
    schedule = _rate(optimizer)
    return float(schedule(count_variable(optimizer))) if callable(schedule) else math.nan


def count_variable(optimizer: Any) -> tf.Variable:
    """What an optimizer counts its steps by; with `gradient_accumulation_steps`, Keras 3's own attribute is a quotient of it."""
    found = unwrap(optimizer.iterations)
    return found if hasattr(found, "assign") else unwrap(innermost(optimizer)._iterations)


def _rate(optimizer: Any) -> Any:
    inner = innermost(optimizer)
    # A legacy optimizer makes the variable when it is asked; one that goes around a list of others has none.
    return getattr(inner, "lr" if not KERAS_3 and hasattr(inner, "_hyper") else "_learning_rate", None)


def velocities(optimizer: Any) -> list[tf.Variable]:
    """The variables in which past gradients are kept times the learning rate that they had."""
    return [unwrap(variable) for inner in leaves(optimizer) for variable in _velocities(inner)]


def _velocities(inner: Any) -> list[Any]:
    if hasattr(inner, "velocities"):
        return list(inner.velocities())
    if isinstance(inner, keras.optimizers.SGD | keras.optimizers.RMSprop):
        return list(getattr(inner, "momentums", None) or getattr(inner, "_momentums", None) or [])
    if not KERAS_3 and isinstance(inner, keras.optimizers.legacy.SGD | keras.optimizers.legacy.RMSprop):
        return [slots["momentum"] for slots in inner._slots.values() if "momentum" in slots]
    return []


def make_mover(rate: tf.Variable, velocities: list[tf.Variable]) -> Callable[[float, float], None]:
    """A compiled function that sets the rate, and multiplies velocities by a number."""
    rates, moved = copies(rate), [copy for variable in velocities for copy in copies(variable)]

    @tf.function(autograph=False, input_signature=[tf.TensorSpec([], tf.float32)] * 2)
    def move(value: Any, factor: Any) -> None:
        for copy in rates:
            copy.assign(tf.cast(value, copy.dtype), read_value=False)
        for copy in moved:
            copy.assign(copy * tf.cast(factor, copy.dtype), read_value=False)

    compiled = move.get_concrete_function()
    return lambda value, factor: compiled(tf.constant(value, tf.float32), tf.constant(factor, tf.float32))
