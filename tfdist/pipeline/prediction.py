"""Weight prediction, as in SpecTrain."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.nested import innermost
from tfdist._compat.optimizers.slots import index_of
from tfdist._compat.variables import first_copy, unwrap
from tfdist.errors import UnsupportedError
from tfdist.pipeline.layers.training import step_number


def predict_weights(
    weights: Sequence[tf.Tensor], updates: Sequence[tf.Tensor], steps: int | tf.Tensor
) -> list[tf.Tensor]:
    """Predicts the weights after some steps, assuming that the last update repeats.

    ```
    W_hat = W + s * u        u: the update, for momentum SGD the velocity; s: steps
    ```

    Reference:
        Chen, Yang and Cheng 2018 (SpecTrain), arXiv 1809.02839, equation 4: W - s * eta * v.
        Keras's velocity is -eta * v already.
    """
    if isinstance(steps, int) and steps == 0:
        return list(weights)
    return [
        w + tf.cast(steps, w.dtype) * tf.cast(u, w.dtype)
        for w, u in zip(weights, updates, strict=True)
    ]


def smoothed_update(
    optimizer: keras.optimizers.Optimizer,
) -> Callable[[tf.Variable], tf.Tensor] | None:
    """Returns a function from a variable to the update that the optimizer is about to repeat.

    Returns None if the optimizer does not repeat its updates.

    A custom optimizer may define a method `smoothed_update(variable)`.
    """
    inner = innermost(optimizer)
    if hasattr(inner, "smoothed_update"):
        return inner.smoothed_update
    if isinstance(inner, keras.optimizers.SGD):
        if not inner.momentum:
            logging.getLogger(__name__).warning(
                "SGD without momentum does not repeat its updates: weights are not predicted."
            )
            return None
        return lambda variable: _slot(inner, "momentums", variable)
    if isinstance(inner, keras.optimizers.Adam | keras.optimizers.AdamW):
        return lambda variable: _adam(inner, variable)
    raise UnsupportedError(
        "SpecTrain needs SGD, Adam, AdamW or LARS; other schedules support any optimizer.",
        optimizer=type(inner).__name__,
    )


def _adam(optimizer: keras.optimizers.Optimizer, variable: tf.Variable) -> tf.Tensor:
    """Computes -eta * m_hat / (sqrt(v_hat) + epsilon), with the counts of the last step."""
    first, second = (_slot(optimizer, name, variable) for name in ("momentums", "velocities"))
    updates = step_number(optimizer) // (
        getattr(optimizer, "gradient_accumulation_steps", None) or 1
    )
    count = tf.maximum(tf.cast(updates, first.dtype), 1.0)
    rate = tf.cast(first_copy(unwrap(optimizer.learning_rate)), first.dtype)
    correction = tf.sqrt(1 - tf.pow(optimizer.beta_2, count)) / (
        1 - tf.pow(optimizer.beta_1, count)
    )
    return -rate * correction * first / (tf.sqrt(second) + optimizer.epsilon)


def _slot(optimizer: keras.optimizers.Optimizer, name: str, variable: tf.Variable) -> tf.Tensor:
    slots = getattr(optimizer, f"_{name}", None) or getattr(optimizer, name)
    return first_copy(unwrap(slots[index_of(optimizer, variable)])).read_value()
