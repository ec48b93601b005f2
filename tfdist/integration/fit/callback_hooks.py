"""Makes Keras's `CallbackList` call the matching method of `Fit` for each training hook."""

from __future__ import annotations

import functools

from tfdist._compat.call_stack import calling_function
from tfdist._compat.calls import record_callbacks
from tfdist._compat.keras_version import keras
from tfdist._compat.patches import Patch, patch
from tfdist.integration.fit.lifecycle import Fit
from tfdist.preemption.stopping import stopper_of


@patch(
    "`fit` reads only its own rank's `stop_training`, and has no hook before or after all "
    "callbacks, whose order would then decide the learning rate.",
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
    """Lets `Fit` call the callbacks, and gives Keras the ranks' decision on `stop_training`."""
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
        Fit.of_callbacks(self).begin_training(lambda: begin_training(self, logs), logs)

    @functools.wraps(begin_epoch)
    def on_epoch_begin(self: keras.callbacks.CallbackList, epoch: int, logs: object = None) -> None:
        Fit.of_callbacks(self).begin_epoch(lambda: begin_epoch(self, epoch, logs), epoch)

    @functools.wraps(begin_batch)
    def on_train_batch_begin(
        self: keras.callbacks.CallbackList, batch: int, logs: object = None
    ) -> None:
        Fit.of_callbacks(self).begin_batch(lambda: begin_batch(self, batch, logs))

    @functools.wraps(end_batch)
    def on_train_batch_end(
        self: keras.callbacks.CallbackList, batch: int, logs: object = None
    ) -> None:
        Fit.of_callbacks(self).end_batch(lambda: end_batch(self, batch, logs), batch)

    @functools.wraps(end_epoch)
    def on_epoch_end(self: keras.callbacks.CallbackList, epoch: int, logs: object = None) -> None:
        Fit.of_callbacks(self).end_epoch(lambda: end_epoch(self, epoch, logs), epoch)

    patch.set(callback_list, "__init__", create_and_note)
    patch.set(callback_list, "on_train_begin", on_train_begin)
    patch.set(callback_list, "on_train_batch_begin", on_train_batch_begin)
    patch.set(callback_list, "on_epoch_begin", on_epoch_begin)
    patch.set(callback_list, "on_train_batch_end", on_train_batch_end)
    patch.set(callback_list, "on_epoch_end", on_epoch_end)
    patch.set(keras.Model, "stop_training", property(_get_flag, _set_flag, _delete_flag))


def _get_flag(model: keras.Model) -> object:
    """Reads `model.stop_training`.

    The loop of `fit` gets the decision that all ranks have agreed on, and any other caller gets the
    model's own flag. A thread or signal handler may set that flag just after the decision, which
    would otherwise stop only one rank.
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
