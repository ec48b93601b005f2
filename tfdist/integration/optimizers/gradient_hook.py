"""A hook that adds noise to reduced gradients, just before an optimizer's update.

It serves `GradientNoise`. Gradients are reduced in `reduction.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.applying import is_given_reduced
from tfdist._compat.optimizers.nested import leaves
from tfdist._compat.variables import unwrap
from tfdist.comm.tensors import Gradient
from tfdist.errors import UnsupportedError
from tfdist.step.components import Pairs
from tfdist.step.replicas import current_step, in_replica, step_context


def _step_method() -> str:
    return "_backend_update_step" if KERAS_3 else "_internal_apply_gradients"


def hook_gradients(
    optimizer: keras.optimizers.Optimizer,
    noise: Callable[[int, tf.Tensor, tf.Variable], tf.Tensor],
    owner: object,
) -> None:
    """Adds noise to each reduced gradient, after clipping; call it before the step is traced.

    `noise(index, gradient, iterations)` must return the same tensor on all replicas. `owner`
    identifies who installed the hook, and `owner_of_hook` returns it.
    """
    for inner in leaves(optimizer):
        if not hasattr(inner, _step_method()):
            raise UnsupportedError(
                "Gradient noise does not support a legacy optimizer; use one of keras.optimizers.",
                optimizer=type(inner).__name__,
            )
        _hook(inner, noise, owner)


def _hook(
    inner: keras.optimizers.Optimizer,
    noise: Callable[[int, tf.Tensor, tf.Variable], tf.Tensor],
    owner: object,
) -> None:
    original = getattr(inner, _step_method())

    def add(gradients: Sequence[Gradient]) -> list[tf.Tensor]:
        # Keras 3, and optimizers that reduce by themselves, have not reduced yet: each replica adds
        # its share.
        if KERAS_3:
            is_reduced = is_given_reduced(inner)
        else:
            is_reduced = not getattr(inner, "wants_local", False)
        share = 1.0 if is_reduced else _share()
        step = unwrap(inner.iterations)
        dense = [tf.convert_to_tensor(gradient) for gradient in gradients]
        return [
            gradient + noise(index, gradient, step) * tf.cast(share, gradient.dtype)
            for index, gradient in enumerate(dense)
        ]

    if KERAS_3:

        def step(
            grads: Sequence[Gradient],
            trainable_variables: list[keras.Variable],
            learning_rate: tf.Tensor,
        ) -> object:
            return original(add(grads), trainable_variables, learning_rate)
    else:

        def step(grads_and_vars: Pairs) -> object:  # type: ignore[misc]
            gradients, variables = zip(*grads_and_vars, strict=True)
            return original(list(zip(add(gradients), variables, strict=True)))

    step.owner = owner  # type: ignore[attr-defined]
    object.__setattr__(inner, _step_method(), step)


def _share() -> tf.Tensor | float:
    """Returns the factor by which each replica multiplies the noise that it adds before reduction.

    The noise is equal on all replicas. With this factor, the reduced gradient contains it once.
    """
    if not in_replica():
        return 1.0 / tf.distribute.get_strategy().num_replicas_in_sync
    # Accumulated gradients are already weighted.
    is_weighted = step_context().averages and not current_step().is_accumulated
    return 1.0 if is_weighted else step_context().batch_share()


def unhook_gradients(optimizer: keras.optimizers.Optimizer) -> None:
    """Removes the hook."""
    for inner in leaves(optimizer):
        vars(inner).pop(_step_method(), None)


def owner_of_hook(optimizer: keras.optimizers.Optimizer) -> object:
    """Returns the owner of an optimizer's hook; None if it has none."""
    hooks = (vars(inner).get(_step_method()) for inner in leaves(optimizer))
    return next((hook.owner for hook in hooks if hasattr(hook, "owner")), None)


def retrace_train_step(model: keras.Model) -> None:
    """Makes the running `fit` retrace its step."""
    model.make_train_function(force=True)
