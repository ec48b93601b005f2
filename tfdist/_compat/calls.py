"""The method of a model that is running."""

from __future__ import annotations

import contextlib
import contextvars
import sys
from collections.abc import Iterable, Iterator, Mapping
from types import FrameType, GeneratorType
from typing import Any

import tensorflow as tf

from tfdist._compat.keras_version import is_keras_module, keras, KERAS_3
from tfdist._compat.user_code import user_classes
from tfdist._compat.variables import unwrap

METHODS = ("fit", "evaluate", "predict", "train_on_batch", "test_on_batch", "predict_on_batch")
_OF_REPLICAS = {"num_replicas_in_sync", "compute_average_loss", "scale_regularization_loss", "replica_id_in_sync_group", "topology"}


class Call:
    """A Keras method of a model that is running, and what it was given, by name, with defaults.

    Attributes:
        is_silenced: Whether it shows no progress since another rank does.
        epochs: Hands out its steps; None until Keras has made it, and in methods that take a single batch.
        callbacks: Keras's list of all callbacks; None until Keras has made it.
    """

    def __init__(self, method: str, model: Any, arguments: Mapping[str, Any]) -> None:
        self.method, self.model, self.arguments = method, model, arguments
        self.epochs: Any = None
        self.is_silenced = False
        given = arguments.get("callbacks")
        self.callbacks: Any = given if isinstance(given, keras.callbacks.CallbackList) else None


_running: contextvars.ContextVar[Call | None] = contextvars.ContextVar("tfdist_running", default=None)


def current_call() -> Call | None:
    """The innermost Keras method that this code was called by.

    `tf.distribute` tells a strategy neither the model nor what the user asked for.
    """
    return _running.get() or _find_call()


def is_running() -> bool:
    return _running.get() is not None


def note_callbacks(callbacks: keras.callbacks.CallbackList) -> None:
    """Gives the running call its list of callbacks: the first that it creates."""
    call = _running.get()
    if call is not None and call.callbacks is None:
        call.callbacks = callbacks


@contextlib.contextmanager
def within(call: Call) -> Iterator[None]:
    """Lets what runs in here belong to a call, though another one, such as `evaluate`, runs within it."""
    token = _running.set(call)
    try:
        yield
    finally:
        _running.reset(token)


def _find_call() -> Call | None:
    """Finds a call on the stack that `patch_model_methods` came too late for, or that is not Keras's; the only place that reads the stack.

    In `model.fit(x, callbacks=[LearningRateScaling(64)])`, Python looks up `fit` before it makes the callback, which watches. And a
    model may have a `fit` of its own, with a loop that never calls Keras's.

    Raises:
        RuntimeError: If this version of Keras keeps the steps of `fit` elsewhere.
    """
    frame: FrameType | None = sys._getframe(2)
    while frame is not None:
        given = frame.f_locals
        if frame.f_code.co_name in METHODS and isinstance(given.get("self"), keras.Model):
            call = Call(frame.f_code.co_name, given["self"], given)
            call.epochs = given.get("epoch_iterator", given.get("data_handler"))
            if call.method == "fit" and call.callbacks and not call.epochs and is_keras_module(frame.f_globals["__name__"]):
                raise RuntimeError(
                    "The steps of `fit` are not where other versions of Keras keep them: make the callbacks before you call `fit`. "
                    f"Received: Keras {keras.__version__}."
                )
            return call
        frame = frame.f_back
    return None


def note_epochs(epochs: Any) -> None:
    """Says what hands out the steps of the running call: the first that it makes, since `fit` makes another one to validate."""
    call = _running.get()
    if call is not None and call.epochs is None:
        call.epochs = epochs


def is_trained_on(call: Call | None) -> bool:
    """Whether the dataset that is being prepared is the one that `fit` trains on, and not the one to validate on."""
    return call is not None and call.method == "fit" and call.epochs is None


def passes_whole_batch(call: Call | None) -> bool:
    """Whether every replica is handed the same whole batch, which it must then take its rows of."""
    return call is not None and call.method.endswith("_on_batch") and bool(KERAS_3)


def forbids_reading_ahead(call: Call | None) -> bool:
    """Whether a call was given a Python generator, which yields each batch once.

    Or a `PyDataset` that is read on in the next epoch: between two, its workers rest, and must not be asked.
    """
    if call is None:
        return False
    given = call.arguments
    kind, x = getattr(keras.utils, "PyDataset", keras.utils.Sequence), given.get("x")
    is_read_on = isinstance(x, kind) and bool(given.get("steps_per_epoch") or getattr(x, "num_batches", 0) is None)
    return is_read_on or any(isinstance(given.get(name), GeneratorType) for name in ("x", "validation_data"))


def names_replicas(call: Call | None) -> bool:
    """Whether a model's class asks how many replicas there are, or which one it runs on."""
    functions = [function for cls in (user_classes(call.model) if call else ()) for function in vars(cls).values()]
    return bool(_names_in(functions) & _OF_REPLICAS)


def _names_in(functions: Iterable[Any], depth: int = 2) -> set[str]:
    """What functions call and read, and the functions of their modules that they name."""
    names: set[str] = set()
    for function in functions:
        function = getattr(function, "python_function", function)  # of a `tf.function`
        code = getattr(function, "__code__", None)
        if code is not None:
            used = {*code.co_names, *(name for inner in code.co_consts for name in getattr(inner, "co_names", ()))}
            named = [function.__globals__[name] for name in used if name in function.__globals__]
            names |= used | (_names_in(named, depth - 1) if depth else set())
    return names


def is_jit_compiled(model: Any) -> bool:
    """Whether XLA compiles the steps; under a strategy Keras turns its own "auto" off, and Keras 3.16 also what was asked for."""
    return getattr(model, "_jit_compile", None) is True


def is_compiled_outside(model: Any) -> bool:
    """Whether Keras 3 made what counts the loss outside of a strategy's scope, so that each replica counts for itself."""
    tracker = getattr(model, "_loss_tracker", None) if KERAS_3 else None
    return tracker is not None and not isinstance(unwrap(tracker.variables[0]), tf.distribute.DistributedValues)
