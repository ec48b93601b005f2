"""Tracks which Keras method (`fit`, `evaluate`, ...) is running, and its arguments."""

from __future__ import annotations

import contextlib
import contextvars
from collections.abc import Iterator, MutableMapping
from typing import Any

import tensorflow as tf

from tfdist._compat.call_stack import (
    running_frames,
)
from tfdist._compat.inputs import py_dataset_class
from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.models.losses import loss_tracker
from tfdist._compat.variables import unwrap
from tfdist.errors import UsageError
from tfdist.graph.user_code import is_keras_module

METHODS = ("fit", "evaluate", "predict", "train_on_batch", "test_on_batch", "predict_on_batch")


class Call:
    """A running Keras method of a model, with its arguments by name, including defaults.

    Attributes:
        is_silenced: Whether its progress bar is off because another rank shows one.
        epochs: Its epoch iterator; None until Keras has created it, and in methods that take a
            single batch.
        all_epochs: Every epoch iterator that it has created, including that of the validation data.
        callbacks: Keras's list of all callbacks; None until Keras has created it.
    """

    def __init__(
        self, method: str, model: keras.Model, arguments: MutableMapping[str, Any]
    ) -> None:
        self.method = method
        self.model = model
        self.arguments = arguments
        self.epochs: Any = None
        self.all_epochs: list[object] = []
        self.is_silenced = False
        self.callbacks: keras.callbacks.CallbackList = None
        if isinstance(arguments.get("callbacks"), keras.callbacks.CallbackList):
            self.callbacks = arguments["callbacks"]


# `tf.distribute` tells a strategy neither the model nor the arguments, so they cannot be passed
# down.
_running: contextvars.ContextVar[Call | None] = contextvars.ContextVar(
    "tfdist_running", default=None
)


def current_call() -> Call | None:
    """Returns the innermost Keras method that is running."""
    return _running.get() or _find_call()


def is_running() -> bool:
    """Returns whether a patched Keras method is running."""
    return _running.get() is not None


def has_checkpoints(call: Call | None) -> bool:
    """Returns whether a call has been given a callback that saves the state of training."""
    callbacks = call.arguments.get("callbacks") if call else None
    listed = tf.nest.flatten(getattr(callbacks, "callbacks", callbacks))
    return any(hasattr(callback, "save_now") for callback in listed)


def record_callbacks(callbacks: keras.callbacks.CallbackList) -> None:
    """Records the callbacks of the running Keras method, unless it already has a list."""
    call = _running.get()
    if call is not None and call.callbacks is None:
        call.callbacks = callbacks


@contextlib.contextmanager
def within(call: Call) -> Iterator[None]:
    """Makes `call` the current call, even while another one, such as `evaluate`, runs within it."""
    token = _running.set(call)
    try:
        yield
    finally:
        _running.reset(token)


def _find_call() -> Call | None:
    """Finds a call on the stack that began before `patch_model_methods`, or that is not Keras's.

    In `model.fit(x, callbacks=[LearningRateScaling(64)])`, Python looks up `fit` before it creates
    the callback, which installs the patch. And a model may override `fit` with a custom training
    loop.
    """
    for frame in running_frames(METHODS):
        # A copy: since Python 3.13, a write to `f_locals` would change the running method.
        frame_locals = dict(frame.f_locals)
        if isinstance(frame_locals.get("self"), keras.Model):
            call = Call(frame.f_code.co_name, frame_locals["self"], frame_locals)
            call.epochs = frame_locals.get("epoch_iterator", frame_locals.get("data_handler"))
            if (
                call.method == "fit"
                and call.callbacks
                and not call.epochs
                and is_keras_module(frame.f_globals["__name__"])
            ):
                message = (
                    "Cannot find the epoch iterator of `fit` in this version of Keras: create "
                    "the callbacks before the call."
                )
                raise UsageError(message, keras=keras.__version__)
            return call
    return None


def record_epoch_iterator(epochs: object) -> None:
    """Records an epoch iterator of the running call; the second of `fit` is for validation."""
    call = _running.get()
    if call is not None:
        call.all_epochs.append(epochs)
        if call.epochs is None:
            call.epochs = epochs


def is_trained_on(call: Call | None) -> bool:
    """Returns whether `fit` is preparing its training data, rather than its validation data."""
    return call is not None and call.method == "fit" and call.epochs is None


def passes_whole_batch(call: Call | None) -> bool:
    """Returns whether every replica receives the global batch, and must take its own shard."""
    return call is not None and call.method.endswith("_on_batch") and bool(KERAS_3)


def changes_batch_size(call: Call) -> bool:
    """Returns whether a callback of a Keras method resizes its batches, as `BatchSizeRamp` does."""
    listed = call.arguments.get("callbacks")
    callbacks = tf.nest.flatten(getattr(listed, "callbacks", listed))
    return any(getattr(callback, "needs_rampable", False) for callback in callbacks)


def steps_per_execution(model: keras.Model) -> int:
    """Returns a model's `steps_per_execution` as an integer; call it in eager code.

    Keras 2 keeps the setting in a variable, and has None before `compile`, which counts as 1.
    """
    steps = getattr(model, "steps_per_execution", None)
    return 1 if steps is None else int(steps)


def is_torch_loader(data: object) -> bool:
    """Returns whether the input of a Keras method is a PyTorch `DataLoader`."""
    return any(
        cls.__name__ == "DataLoader" and cls.__module__.startswith("torch.")
        for cls in type(data).__mro__
    )


def forbids_reading_ahead(call: Call | None) -> bool:
    """Returns whether prefetching would lose batches, as it would from a Python iterator.

    The same holds for a `PyDataset` that continues across epochs: its workers are stopped between
    two epochs, and must not be read then. A PyTorch `DataLoader` that is read in part would leave
    its random generators in another state on each rank.
    """
    if call is None:
        return False
    arguments = call.arguments
    py_dataset = py_dataset_class()
    x = arguments.get("x")
    if is_torch_loader(x) or is_torch_loader(arguments.get("validation_data")):
        if any(arguments.get(name) for name in ("steps", "steps_per_epoch", "validation_steps")):
            return True
    if isinstance(x, py_dataset):
        is_continued = arguments.get("steps_per_epoch") or getattr(x, "num_batches", 0) is None
        if is_continued:
            return True
    return any(
        isinstance(data, Iterator) and not isinstance(data, py_dataset)
        for data in (x, arguments.get("validation_data"))
    )


def creation_strategy(model: keras.Model) -> tf.distribute.Strategy | None:
    """Returns the strategy in whose scope a model was created, not the current one."""
    return getattr(model, "_distribute_strategy" if KERAS_3 else "_distribution_strategy", None)


def is_compiled_outside(model: keras.Model) -> bool:
    """Returns whether Keras 3 created the loss tracker outside of a strategy's scope.

    In that case the logged loss is not reduced over replicas.
    """
    tracker = loss_tracker(model)
    if tracker is None:
        return False
    return not isinstance(unwrap(tracker.variables[0]), tf.distribute.DistributedValues)
