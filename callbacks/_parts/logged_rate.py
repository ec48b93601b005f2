"""Makes Keras's callbacks log the learning rate that was used, with its factors."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable

from tfdist._compat.behavior import keras_behavior
from tfdist._compat.keras_version import keras
from tfdist._compat.patches import Patch, patch
from tfdist.callbacks._parts.rate_product import RateProduct

_Logs = dict[str, float] | None
_Hook = Callable[..., None]


def _product_of(callback: keras.callbacks.Callback) -> RateProduct | None:
    return RateProduct.of(getattr(callback, "model", None))


@patch(
    "These callbacks would log the base rate, which no step has used.",
    targets={
        "keras.callbacks.LearningRateScheduler": ["on_epoch_end"],
        "keras.callbacks.ReduceLROnPlateau": ["on_epoch_end"],
        "keras.callbacks.TensorBoard": ["on_epoch_end"],
    },
)
def patch_logged_rate(patch: Patch) -> None:
    """Makes three of Keras's callbacks log the learning rate of the last step.

    When such a callback sets a new base rate, the momentum is corrected for it too.
    """
    for owner, wrap in (
        (keras.callbacks.LearningRateScheduler, _logging_used_rate),
        (keras.callbacks.ReduceLROnPlateau, _logging_used_rate),
        (keras.callbacks.TensorBoard, _showing_used_rate),
    ):
        hook = owner.on_epoch_end
        patch.set(owner, "on_epoch_end", functools.wraps(hook)(wrap(hook)))


def _logging_used_rate(hook: _Hook) -> _Hook:
    def run(self: keras.callbacks.Callback, epoch: int, logs: _Logs = None) -> None:
        hook(self, epoch, logs)
        if product := _product_of(self):
            product.follow_base()
            if logs:
                logs[keras_behavior().rate_log_key] = product.rate

    return run


def _showing_used_rate(hook: _Hook) -> _Hook:
    def run(self: keras.callbacks.Callback, epoch: int, logs: _Logs = None) -> None:
        product = _product_of(self)
        with product.showing_rate() if product else contextlib.nullcontext():
            hook(self, epoch, logs)

    return run
