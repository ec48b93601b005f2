"""Updates the compiled metrics before the weights, to send their state with the gradients."""

from __future__ import annotations

import functools

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.model_code import user_classes
from tfdist._compat.models.metrics import declared_metrics
from tfdist._compat.optimizers.nested import leaves
from tfdist._compat.patches import Patch, patch
from tfdist.comm.process_group import group_of, is_ours
from tfdist.graph.user_code import is_keras_module, is_library_module
from tfdist.step.components import Pairs

_METRIC_METHODS = {"compute_metrics", "get_metrics_result"}


class _RecordingOptimizer:
    """Stands for an optimizer, and only records the gradients that it is given."""

    def __init__(self, optimizer: keras.optimizers.Optimizer) -> None:
        self._optimizer = optimizer
        self.updates: list[Pairs] = []

    def apply_gradients(self, grads_and_vars: Pairs) -> None:
        self.updates.append(list(grads_and_vars))

    def __getattr__(self, name: str) -> object:
        return getattr(self._optimizer, name)


class _RecordingModel:
    """Stands for a model in Keras's `train_step`, and only there.

    The methods that the step calls are bound to the model itself, so a user's `call` or
    `compute_loss` sees the real optimizer, and may take a step of its own.
    """

    def __init__(self, model: keras.Model) -> None:
        self._model = model
        self.optimizer = _RecordingOptimizer(model.optimizer)

    def __call__(self, *args: object, **kwargs: object) -> object:
        return self._model(*args, **kwargs)

    def __getattr__(self, name: str) -> object:
        return getattr(self._model, name)


@patch(
    "Keras 3 updates metrics after the weights, which would take a second all-reduce.",
    targets={"keras.Model": ["train_step"]},
)
def patch_update_order(patch: Patch) -> None:
    """Makes Keras's own `train_step` apply its gradients last, after it has updated the metrics."""
    plain_step = keras.Model.train_step
    if not is_keras_module(getattr(plain_step, "__globals__", {}).get("__name__", "")):
        return  # the user has replaced it, and may return other logs

    @functools.wraps(plain_step)
    def train_step(self: keras.Model, data: object) -> object:
        if not _may_defer(self):
            return plain_step(self, data)
        recording = _RecordingModel(self)
        plain_step(recording, data)
        for pairs in recording.optimizer.updates:
            self.optimizer.apply_gradients(pairs)
        # The earlier results would need the metrics' totals before the gradients are sent.
        return self.get_metrics_result()

    # AutoGraph leaves Keras's own method alone too.
    train_step.autograph_info__ = None  # type: ignore[attr-defined]
    patch.set(keras.Model, "train_step", train_step)


def _may_defer(model: keras.Model) -> bool:
    """Returns whether deferring saves a collective, and no code of the user's could notice it."""
    strategy = model.distribute_strategy
    compiled = getattr(model, "_compile_metrics", None)
    if not is_ours(strategy) or compiled is None or model.optimizer is None:
        return False
    group = group_of(strategy)
    if group.compresses or not group.active_world.has_peers or tf.executing_eagerly():
        return False
    apply = getattr(model.optimizer.apply_gradients, "__func__", None)
    if not is_keras_module(getattr(apply, "__globals__", {}).get("__name__", "")):
        return False
    if any(_METRIC_METHODS & vars(owner).keys() for owner in (model, *user_classes(model))):
        return False

    parts = [*declared_metrics(model), *model.metrics, model.optimizer, *leaves(model.optimizer)]
    parts += [getattr(part, name, None) for part in parts for name in ("_fn", "_learning_rate")]
    return all(map(_is_builtin, parts))


def _is_builtin(value: object) -> bool:
    if value is None or isinstance(value, str):
        return True
    return is_library_module(getattr(value, "__module__", None) or "")
