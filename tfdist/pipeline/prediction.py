"""Weights as they will be some updates later."""

import logging
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.nested import innermost
from tfdist._compat.optimizers.slots import index_of
from tfdist._compat.variables import first_copy, unwrap
from tfdist.pipeline.layers.keras_versions import step_number


def predict_weights(weights: Sequence[Any], updates: Sequence[Any], steps: int) -> list[Any]:
    """Where weights will be if the next updates are as the last one.

    ```
    W_hat = W + s * u        u: the update, for momentum SGD the velocity; s: the updates that come before
    ```

    Args:
        weights: W.
        updates: u of each, of the same shape.
        steps: s, 0 or more; with 0 they are returned as they are.

    Reference:
        Chen, Yang and Cheng 2018 (SpecTrain), arXiv 1809.02839, equation 4: W - s * eta * v. Keras's velocity is -eta * v already.
    """
    if steps == 0:
        return list(weights)
    return [w + tf.cast(steps, w.dtype) * tf.cast(u, w.dtype) for w, u in zip(weights, updates, strict=True)]


def smoothed_update(optimizer: Any) -> Callable[[Any], Any] | None:
    """A function that gives, for a variable, the update that an optimizer is about to repeat; None if it repeats none.

    An optimizer of your own has a method `smoothed_update(variable)`.
    """
    inner = innermost(optimizer)
    if hasattr(inner, "smoothed_update"):
        return inner.smoothed_update
    if isinstance(inner, keras.optimizers.SGD):
        if not inner.momentum:
            logging.getLogger(__name__).warning("SGD without momentum does not repeat its updates: weights are not predicted.")
            return None
        return lambda variable: _slot(inner, "momentums", variable)
    if isinstance(inner, keras.optimizers.Adam | keras.optimizers.AdamW):
        return lambda variable: _adam(inner, variable)
    raise ValueError(
        "SpecTrain predicts weights by the smoothed update of an optimizer: SGD, Adam, AdamW or LARS; other schedules "
        f"take any. Received: {type(inner).__name__}."
    )


def _adam(optimizer: Any, variable: Any) -> Any:
    """-eta * m_hat / (sqrt(v_hat) + epsilon), with the counts of the last step."""
    first, second = (_slot(optimizer, name, variable) for name in ("momentums", "velocities"))
    count = tf.maximum(tf.cast(step_number(optimizer), first.dtype), 1.0)
    rate = tf.cast(first_copy(unwrap(optimizer.learning_rate)), first.dtype)
    correction = tf.sqrt(1 - tf.pow(optimizer.beta_2, count)) / (1 - tf.pow(optimizer.beta_1, count))
    return -rate * correction * first / (tf.sqrt(second) + optimizer.epsilon)


def _slot(optimizer: Any, name: str, variable: Any) -> Any:
    slots = getattr(optimizer, f"_{name}", None) or getattr(optimizer, name)
    return first_copy(unwrap(slots[index_of(optimizer, variable)])).read_value()
