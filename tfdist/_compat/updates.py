"""Loss scaling, and updates of only some variables, for Keras 2 and Keras 3."""

from __future__ import annotations

from collections.abc import Sequence

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.slots import index_of
from tfdist._compat.variables import unwrap


def loss_scale_arguments(
    initial_scale: float, dynamic_growth_steps: int, name: str | None
) -> dict[str, object]:
    """Returns the keyword arguments of Keras's `LossScaleOptimizer`; Keras 2's takes no name."""
    arguments: dict[str, object] = {
        "initial_scale": initial_scale,
        "dynamic_growth_steps": dynamic_growth_steps,
    }
    return {**arguments, "name": name} if KERAS_3 else arguments


def has_scale_variable(optimizer: keras.optimizers.Optimizer) -> bool:
    """Returns whether a `LossScaleOptimizer` has created the variable of its loss scale.

    Keras 3 creates that variable only in `build`.
    """
    return not KERAS_3 or optimizer.built


def loss_scale(optimizer: keras.optimizers.Optimizer) -> tf.Tensor:
    """Returns the optimizer's current loss scale."""
    scale = optimizer.scale_loss(tf.ones([])) if KERAS_3 else getattr(optimizer, "loss_scale", 1.0)
    return tf.cast(scale, tf.float32)


def rescale(
    optimizer: keras.optimizers.Optimizer,
    gradients: list[tf.Tensor],
    scale: tf.Tensor | None = None,
) -> list[tf.Tensor]:
    """Unscales gradients by `scale` or, if it is None, scales them for the update.

    The loss scale may change between a backward pass and its update.
    """
    if not hasattr(optimizer, "dynamic_growth_steps") or (scale is None and not KERAS_3):
        return gradients
    # Keras 3 divides by the current scale.
    factor = loss_scale(optimizer) if scale is None else 1.0 / scale
    return [
        None if gradient is None else gradient * tf.cast(factor, gradient.dtype)
        for gradient in gradients
    ]


def without_loss_scale(
    optimizer: keras.optimizers.Optimizer, gradients: list[tf.Tensor]
) -> list[tf.Tensor]:
    """Undoes `rescale(optimizer, gradients)`, which prepared gradients for the update."""
    return rescale(optimizer, gradients, loss_scale(optimizer)) if KERAS_3 else gradients


def narrowed_attributes(
    inner: keras.optimizers.Optimizer, variables: Sequence[tf.Variable]
) -> dict[str, object]:
    """Returns attributes that limit Keras 3's averaging and accumulator resets to `variables`.

    Keras 2 touches only the variables that it updates, so its result is empty.
    """
    if not KERAS_3:
        return {}

    def reset() -> None:
        for variable in variables:
            total = unwrap(inner._accumulated_gradients[index_of(inner, variable)])
            total.assign(tf.zeros_like(total))

    attributes: dict[str, object] = {"_backend_reset_gradient_accumulators": reset}
    if inner.use_ema:
        averages = [
            inner._model_variables_moving_average[index_of(inner, variable)]
            for variable in variables
        ]
        attributes |= {
            "_trainable_variables": variables,
            "_model_variables_moving_average": averages,
        }
    return attributes


def average_without_update(
    inner: keras.optimizers.Optimizer, variables: Sequence[tf.Variable]
) -> None:
    """Advances the moving averages of variables that have no gradient, as Keras 3 does.

    Keras 2 leaves those averages unchanged, so with Keras 2 this does nothing.
    """
    if KERAS_3:
        inner._update_model_variables_moving_average(variables)
