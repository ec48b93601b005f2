"""Hooks at the points where `fit` decides whether to continue."""

from __future__ import annotations

import functools

from tfdist._compat.call_stack import (
    calling_function,
)
from tfdist._compat.keras_version import keras
from tfdist._compat.older_keras import last_step
from tfdist._compat.patches import Patch, patch
from tfdist.preemption.handler import current_handler
from tfdist.preemption.stopping import stopper_of, stopper_of_fit


@patch("`fit` reads only its own rank's `stop_training`, and has no hook after all callbacks.")
def patch_stopping(patch: Patch) -> None:
    """Has the ranks agree on `stop_training` just before Keras reads it."""
    callback_list = keras.callbacks.CallbackList
    begin_epoch = callback_list.on_epoch_begin
    end_batch = callback_list.on_train_batch_end
    end_epoch = callback_list.on_epoch_end

    @functools.wraps(begin_epoch)
    def on_epoch_begin(self: keras.callbacks.CallbackList, epoch: int, logs: object = None) -> None:
        begin_epoch(self, epoch, logs)
        stopper = stopper_of_fit(self)
        if stopper:
            stopper.begin_epoch(int(epoch))

    @functools.wraps(end_batch)
    def on_train_batch_end(
        self: keras.callbacks.CallbackList, batch: int, logs: object = None
    ) -> None:
        end_batch(self, batch, logs)
        stopper = stopper_of_fit(self)
        if stopper:
            stopper.end_train_batch(last_step(int(batch), self.model))

    @functools.wraps(end_epoch)
    def on_epoch_end(self: keras.callbacks.CallbackList, epoch: int, logs: object = None) -> None:
        end_epoch(self, epoch, logs)
        stopper = stopper_of_fit(self)
        if stopper:
            stopper.end_epoch()
        preemption = current_handler()
        if preemption:
            preemption.end_epoch(self)

    patch.set(callback_list, "on_epoch_begin", on_epoch_begin)
    patch.set(callback_list, "on_train_batch_end", on_train_batch_end)
    patch.set(callback_list, "on_epoch_end", on_epoch_end)
    patch.set(keras.Model, "stop_training", property(_get_flag, _set_flag, _delete_flag))


def _get_flag(model: keras.Model) -> object:
    """Returns the ranks' decision to the loop of `fit`, and the model's own flag to all others.

    A thread or signal handler may set the flag just after the decision, which would stop one rank.
    """
    stopper = stopper_of(model)
    if stopper is not None and stopper.decision is not None:
        if calling_function() == "fit":
            return stopper.decision
    return vars(model).get("stop_training", False)


def _set_flag(model: keras.Model, value: object) -> None:
    vars(model)["stop_training"] = value


def _delete_flag(model: keras.Model) -> None:
    vars(model).pop("stop_training", None)
