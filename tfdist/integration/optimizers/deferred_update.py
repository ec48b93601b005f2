"""Updates the compiled metrics before the weights, so that they are sent with the gradients."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable

import tensorflow as tf

from tfdist._compat.call_stack import calling_module
from tfdist._compat.keras_version import keras
from tfdist._compat.model_code import user_classes
from tfdist._compat.optimizers.nested import leaves
from tfdist._compat.patches import Patch, patch
from tfdist.comm.process_group import group_of, is_ours
from tfdist.graph.user_code import is_keras_module, is_library_module
from tfdist.step.components import Pairs

_METRIC_METHODS = {"compute_metrics", "get_metrics_result"}


class _ReplicaState(threading.local):
    """The state of one replica, which is a thread."""

    optimizer: keras.optimizers.Optimizer | None = None
    updates: list[Pairs]


_thread = _ReplicaState()


@patch(
    "Keras 3 updates metrics after the weights, which would take a second all-reduce.",
    targets={"keras.Model": ["train_step"], "keras.optimizers.Optimizer": ["apply_gradients"]},
)
def patch_update_order(patch: Patch) -> None:
    """Defers the optimizer's call in Keras's own `train_step` until that has returned."""
    plain_step = keras.Model.train_step
    plain_apply = keras.optimizers.Optimizer.apply_gradients
    if not is_keras_module(getattr(plain_step, "__globals__", {}).get("__name__", "")):
        return  # the user has replaced it, and may return other logs

    @functools.wraps(plain_apply)
    def apply_gradients(self: keras.optimizers.Optimizer, grads_and_vars: Pairs) -> object:
        # The user's `call` or `compute_loss` may take a step too, and read its result.
        if _thread.optimizer is not self or not is_keras_module(calling_module()):
            return plain_apply(self, grads_and_vars)
        _thread.updates.append(list(grads_and_vars))
        return None

    @functools.wraps(plain_step)
    def train_step(self: keras.Model, data: object) -> object:
        if not _may_defer(self, apply_gradients):
            return plain_step(self, data)
        updates: list[Pairs] = []
        _thread.optimizer = self.optimizer
        _thread.updates = updates
        try:
            plain_step(self, data)
        finally:
            vars(_thread).clear()
        for pairs in updates:
            plain_apply(self.optimizer, pairs)
        # The earlier results would need the metrics' totals before the gradients are sent.
        return self.get_metrics_result()

    # AutoGraph leaves Keras's own methods alone too.
    train_step.autograph_info__ = None  # type: ignore[attr-defined]
    apply_gradients.autograph_info__ = None  # type: ignore[attr-defined]
    patch.set(keras.Model, "train_step", train_step)
    patch.set(keras.optimizers.Optimizer, "apply_gradients", apply_gradients)


def _may_defer(model: keras.Model, deferring: Callable[..., object]) -> bool:
    """Returns whether deferring saves a collective, and no code of the user's could notice it."""
    strategy = model.distribute_strategy
    compiled = getattr(model, "_compile_metrics", None)
    if not is_ours(strategy) or compiled is None or model.optimizer is None:
        return False
    group = group_of(strategy)
    if group.compresses or not group.active_world.has_peers or tf.executing_eagerly():
        return False
    if getattr(model.optimizer.apply_gradients, "__func__", None) is not deferring:
        return False
    if any(_METRIC_METHODS & vars(owner).keys() for owner in (model, *user_classes(model))):
        return False

    metrics = tf.nest.flatten([compiled._user_metrics, compiled._user_weighted_metrics])
    parts = [*metrics, *model.metrics, model.optimizer, *leaves(model.optimizer)]
    parts += [getattr(part, name, None) for part in parts for name in ("_fn", "_learning_rate")]
    return all(map(_is_builtin, parts))


def _is_builtin(value: object) -> bool:
    if value is None or isinstance(value, str):
        return True
    return is_library_module(getattr(value, "__module__", None) or "")
