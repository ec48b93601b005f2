"""Calls `RateProduct` before and after all callbacks, and around Keras's that use the rate."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.patches import Patch, patch
from tfdist.callbacks._parts.rate_product import RateProduct

_Logs = dict[str, float] | None
_Hook = Callable[..., None]


def _product_of(callback: keras.callbacks.Callback) -> RateProduct | None:
    model = getattr(callback, "model", None)
    return RateProduct.of_models.get(model) if isinstance(model, keras.Model) else None


def _product_of_list(callbacks: keras.callbacks.CallbackList) -> RateProduct | None:
    product = _product_of(callbacks)
    if product is None or product.is_in_hooks:  # lists may be nested
        return None
    return product if product.params is getattr(callbacks, "params", None) else None


@patch(
    "`fit` has no hook before or after all callbacks, so their order would decide the rate.",
    targets={
        "keras.callbacks.CallbackList": [
            "on_epoch_begin",
            "on_train_batch_begin",
            "on_train_batch_end",
            "on_epoch_end",
        ],
        "keras.callbacks.LearningRateScheduler": ["on_epoch_end"],
        "keras.callbacks.ReduceLROnPlateau": ["on_epoch_end"],
        "keras.callbacks.TensorBoard": ["on_epoch_end"],
    },
)
def patch_rate_hooks(patch: Patch) -> None:
    """Keeps the factors out of the optimizer's state whenever callbacks run."""
    callbacks = keras.callbacks
    for owner, name, wrap in (
        (callbacks.CallbackList, "on_epoch_begin", _beginning_epoch),
        (callbacks.CallbackList, "on_train_batch_begin", _beginning_step),
        (callbacks.CallbackList, "on_train_batch_end", _ending_step),
        (callbacks.CallbackList, "on_epoch_end", _ending_epoch),
        (callbacks.LearningRateScheduler, "on_epoch_end", _logging_used_rate),
        (callbacks.ReduceLROnPlateau, "on_epoch_end", _logging_used_rate),
        (callbacks.TensorBoard, "on_epoch_end", _showing_used_rate),
    ):
        hook = getattr(owner, name)
        patch.set(owner, name, functools.wraps(hook)(wrap(hook)))


def _beginning_epoch(hook: _Hook) -> _Hook:
    def run(self: keras.callbacks.CallbackList, epoch: int, logs: _Logs = None) -> None:
        if product := _product_of_list(self):
            product.begin_epoch()
        hook(self, epoch, logs)

    return run


def _beginning_step(hook: _Hook) -> _Hook:
    def run(self: keras.callbacks.CallbackList, batch: int, logs: _Logs = None) -> None:
        product = _product_of_list(self)
        with product.in_batch_hooks() if product else contextlib.nullcontext():
            hook(self, batch, logs)
        if product:
            product.begin_step()

    return run


def _ending_step(hook: _Hook) -> _Hook:
    def run(self: keras.callbacks.CallbackList, batch: int, logs: _Logs = None) -> None:
        product = _product_of_list(self)
        if product:
            product.end_step()
        with product.in_batch_hooks() if product else contextlib.nullcontext():
            hook(self, batch, logs)

    return run


def _ending_epoch(hook: _Hook) -> _Hook:
    def run(self: keras.callbacks.CallbackList, epoch: int, logs: _Logs = None) -> None:
        if product := _product_of_list(self):
            product.end_epoch()
            product.look_ahead(epoch + 1)
        hook(self, epoch, logs)

    return run


def _logging_used_rate(hook: _Hook) -> _Hook:
    def run(self: keras.callbacks.Callback, epoch: int, logs: _Logs = None) -> None:
        hook(self, epoch, logs)
        if product := _product_of(self):
            product.follow_base()
            if logs:
                logs["learning_rate" if KERAS_3 else "lr"] = product.rate

    return run


def _showing_used_rate(hook: _Hook) -> _Hook:
    def run(self: keras.callbacks.Callback, epoch: int, logs: _Logs = None) -> None:
        product = _product_of(self)
        with product.showing_rate() if product else contextlib.nullcontext():
            hook(self, epoch, logs)

    return run
