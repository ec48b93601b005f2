"""Something done to the sums of gradients, just before an optimizer's step."""

from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tfdist._compat.keras_version import KERAS_3
from tfdist._compat.optimizers.applying import is_given_reduced
from tfdist._compat.optimizers.nested import leaves
from tfdist._compat.variables import unwrap
from tfdist.step.replicas import current_step, in_replica, step_context


def _step_method() -> str:
    return "_backend_update_step" if KERAS_3 else "_internal_apply_gradients"


def hook_gradients(optimizer: Any, noise: Callable[[int, Any, Any], Any], owner: Any) -> None:
    """Lets an optimizer add something to each sum of gradients, after clipping; called before its step is traced.

    What `noise` returns, given the variable's place, the gradient, and the steps before this one, must be the same on all replicas.
    `owner` is what `owner_of_hook` returns.
    """
    for inner in leaves(optimizer):
        if not hasattr(inner, _step_method()):
            name = type(inner).__name__
            raise ValueError(f"A legacy optimizer cannot be given noise; use one of keras.optimizers. Received: {name}.")
        _hook(inner, noise, owner)


def _hook(inner: Any, noise: Callable[[int, Any, Any], Any], owner: Any) -> None:
    original = getattr(inner, _step_method())

    def add(gradients: Any) -> list[Any]:
        # Keras 3 and optimizers that sum themselves have not summed yet: each replica must add a part.
        is_summed = is_given_reduced(inner) if KERAS_3 else not getattr(inner, "wants_local", False)
        share = 1.0 if is_summed else _share()
        step, dense = unwrap(inner.iterations), [tf.convert_to_tensor(each) for each in gradients]
        return [each + noise(index, each, step) * tf.cast(share, each.dtype) for index, each in enumerate(dense)]

    if KERAS_3:

        def step(grads: Any, trainable_variables: Any, learning_rate: Any) -> Any:
            return original(add(grads), trainable_variables, learning_rate)
    else:

        def step(grads_and_vars: Any) -> Any:  # type: ignore[misc]
            gradients, variables = zip(*grads_and_vars, strict=True)
            return original(list(zip(add(gradients), variables, strict=True)))

    step.owner = owner  # type: ignore[attr-defined]
    object.__setattr__(inner, _step_method(), step)


def _share() -> Any:
    """What each replica must multiply by what is the same on all, so that their sum, or average, is that."""
    if not in_replica():
        return 1.0 / tf.distribute.get_strategy().num_replicas_in_sync
    is_weighted = step_context().averages and not current_step().is_accumulated  # what was added up over steps has its weights
    return 1.0 if is_weighted else step_context().batch_share()


def unhook_gradients(optimizer: Any) -> None:
    for inner in leaves(optimizer):
        vars(inner).pop(_step_method(), None)


def owner_of_hook(optimizer: Any) -> Any:
    """For whom `hook_gradients` was called, and not taken back; None if it was not."""
    hooks = (vars(inner).get(_step_method()) for inner in leaves(optimizer))
    return next((hook.owner for hook in hooks if hasattr(hook, "owner")), None)


def trace_again(model: Any) -> None:
    """Lets the `fit` that is running trace its step anew."""
    model.make_train_function(force=True)
