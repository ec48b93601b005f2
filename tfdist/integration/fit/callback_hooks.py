"""Hooks before and after all callbacks: for stopping, preemption and the progress of a start."""

from __future__ import annotations

import functools

from tfdist._compat.call_stack import (
    calling_function,
)
from tfdist._compat.calls import record_callbacks
from tfdist._compat.keras_version import keras
from tfdist._compat.older_keras import last_step
from tfdist._compat.patches import Patch, patch
from tfdist.integration.fit import start_progress
from tfdist.preemption.handler import current_handler
from tfdist.preemption.stopping import stopper_of, stopper_of_fit
from tfdist.state.callback_states import opening_logs_last


@patch(
    "`fit` reads only its own rank's `stop_training`, and has no hook after all callbacks.",
    targets={
        "keras.callbacks.CallbackList": [
            "__init__",
            "on_train_begin",
            "on_train_batch_begin",
            "on_epoch_begin",
            "on_train_batch_end",
            "on_epoch_end",
        ],
        "keras.Model": ["stop_training"],
    },
)
def patch_callback_list(patch: Patch) -> None:
    """Follows `fit`, and has the ranks agree on `stop_training` just before Keras reads it."""
    callback_list = keras.callbacks.CallbackList
    create = callback_list.__init__
    begin_training = callback_list.on_train_begin
    begin_batch = callback_list.on_train_batch_begin
    begin_epoch = callback_list.on_epoch_begin
    end_batch = callback_list.on_train_batch_end
    end_epoch = callback_list.on_epoch_end

    @functools.wraps(create)
    def create_and_note(
        self: keras.callbacks.CallbackList, *args: object, **kwargs: object
    ) -> None:
        create(self, *args, **kwargs)
        record_callbacks(self)

    @functools.wraps(begin_training)
    def on_train_begin(self: keras.callbacks.CallbackList, logs: object = None) -> None:
        start_progress.begin_callbacks()
        with opening_logs_last(self.callbacks, logs):
            begin_training(self, logs)

    @functools.wraps(begin_epoch)
    def on_epoch_begin(self: keras.callbacks.CallbackList, epoch: int, logs: object = None) -> None:
        begin_epoch(self, epoch, logs)
        stopper = stopper_of_fit(self)
        if stopper:
            stopper.begin_epoch(int(epoch))

    @functools.wraps(begin_batch)
    def on_train_batch_begin(
        self: keras.callbacks.CallbackList, batch: int, logs: object = None
    ) -> None:
        start_progress.begin_step(getattr(self, "model", None))
        begin_batch(self, batch, logs)

    @functools.wraps(end_batch)
    def on_train_batch_end(
        self: keras.callbacks.CallbackList, batch: int, logs: object = None
    ) -> None:
        start_progress.finish()
        end_batch(self, batch, logs)
        stopper = stopper_of_fit(self)
        if stopper:
            stopper.end_train_batch(last_step(int(batch), self.model))

    @functools.wraps(end_epoch)
    def on_epoch_end(self: keras.callbacks.CallbackList, epoch: int, logs: object = None) -> None:
        start_progress.finish()  # a federated client may have had no step
        end_epoch(self, epoch, logs)
        stopper = stopper_of_fit(self)
        if stopper:
            stopper.end_epoch()
        preemption = current_handler()
        if preemption:
            preemption.end_epoch(self)

    patch.set(callback_list, "__init__", create_and_note)
    patch.set(callback_list, "on_train_begin", on_train_begin)
    patch.set(callback_list, "on_train_batch_begin", on_train_batch_begin)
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
