"""Saves and restores the state of callbacks, for checkpoints and for joining workers."""

from __future__ import annotations

import contextlib
from collections.abc import Container, Iterable, Iterator, Sequence
from typing import Any, TypeVar

import numpy as np

from tfdist._compat.keras_version import keras
from tfdist.comm.serialization import dumps
from tfdist.comm.tensor_codecs import TENSOR_CODECS
from tfdist.errors import UnsupportedError

_Callback = TypeVar("_Callback", bound="keras.callbacks.Callback")
_PLAIN = (bool, int, float, type(None))
# The state of Keras's built-in callbacks; their other attributes are arguments of this run.
_KERAS_STATE = (
    "_batches_seen_since_last_saving",
    "_ema_weights_in_model",
    "_last_batch_seen",
    "best",
    "best_epoch",
    "cooldown_counter",
    "epochs_since_last_save",
    "stopped_epoch",
    "wait",
)


def collect(
    callbacks: Sequence[keras.callbacks.Callback], excluded_ids: Container[int] = ()
) -> list[dict[str, object]]:
    """Returns each callback's class name and state.

    The state comes from `get_state`, or is the counters and best values of a built-in callback.
    An excluded callback has an entry without state, since entries are matched by their order.
    """
    return [
        {
            "class": type(callback).__name__,
            "state": None if id(callback) in excluded_ids else _state(callback),
        }
        for callback in callbacks
    ]


def collect_replicated(callbacks: Sequence[keras.callbacks.Callback]) -> list[dict[str, object]]:
    """Returns what a joining worker needs to save, measure or stop in the same step as others."""
    return [
        {"class": type(callback).__name__, "state": _replicated_state(callback)}
        for callback in callbacks
        if _is_replicated(callback)
    ]


def check_serializable(states: Iterable[dict[str, object]]) -> None:
    """Raises `UnsupportedError`, naming the callback, if a collected state cannot be sent."""
    for entry in states:
        try:
            dumps(entry["state"], TENSOR_CODECS)
        except UnsupportedError as error:
            raise UnsupportedError(
                f"Change the state of the callback {entry['class']}. {error}"
            ) from error


def restore_replicated(
    callbacks: Sequence[keras.callbacks.Callback], states: Sequence[dict[str, Any]]
) -> None:
    """Loads what `collect_replicated` returned on another rank."""
    for callback, state in _with_states(filter(_is_replicated, callbacks), states):
        vars(callback).update(state)


def _replicated_state(callback: keras.callbacks.Callback) -> dict[str, object]:
    if isinstance(callback, keras.callbacks.EarlyStopping):
        return {"best_weights": callback.best_weights}
    if isinstance(callback, keras.callbacks.History):
        return {"history": callback.history, "epoch": callback.epoch}
    return {name: value for name, value in vars(callback).items() if type(value) in _PLAIN}


def _is_replicated(callback: keras.callbacks.Callback) -> bool:
    is_built_in = isinstance(callback, keras.callbacks.EarlyStopping | keras.callbacks.History)
    return is_built_in or getattr(callback, "is_replicated", False)


def restore(
    callbacks: Sequence[keras.callbacks.Callback],
    states: Sequence[dict[str, Any]],
    excluded_ids: Container[int] = (),
) -> None:
    """Loads what `collect` returned."""
    for callback, state in _with_states(callbacks, states):
        if id(callback) in excluded_ids:
            continue
        if hasattr(callback, "set_state"):
            callback.set_state(state)
        else:
            vars(callback).update(state)


def _with_states(
    callbacks: Iterable[_Callback], states: Sequence[dict[str, Any]]
) -> Iterator[tuple[_Callback, dict[str, object]]]:
    """Pairs callbacks with saved states by class and order, and skips those without one."""
    left = list(states)
    for callback in callbacks:
        saved = next((state for state in left if state["class"] == type(callback).__name__), None)
        if saved is not None:
            left.remove(saved)
            if saved["state"] is not None:
                yield callback, saved["state"]


@contextlib.contextmanager
def opening_logs_last(
    callbacks: Sequence[keras.callbacks.Callback], logs: object
) -> Iterator[None]:
    """Delays `on_train_begin` of each `CSVLogger` listed before `CheckpointAndResume` until exit.

    The logger would empty its file before it is known whether training resumes. It keeps its
    position in the list, which decides its columns.
    """
    savers = [index for index, callback in enumerate(callbacks) if hasattr(callback, "save_now")]
    earlier = callbacks[: max(savers, default=0)]
    loggers = [callback for callback in earlier if isinstance(callback, keras.callbacks.CSVLogger)]
    for logger in loggers:
        logger.on_train_begin = lambda logs=None: None
    try:
        yield
    finally:
        for logger in loggers:
            vars(logger).pop("on_train_begin", None)
    for logger in loggers:
        logger.on_train_begin(logs or {})


def _state(callback: keras.callbacks.Callback) -> dict[str, object] | None:
    if hasattr(callback, "get_state"):
        return callback.get_state()
    if not _extends_built_in(callback):
        return None
    state: dict[str, object] = {}
    for name, value in vars(callback).items():
        if name in _KERAS_STATE and isinstance(value, (*_PLAIN, np.number)):
            state[name] = value.item() if isinstance(value, np.number) else value
    return state


def _extends_built_in(callback: keras.callbacks.Callback) -> bool:
    """Returns whether a callback is one of Keras's, or of a subclass of one."""
    classes = set(type(callback).__mro__) - set(keras.callbacks.Callback.__mro__)
    return any(cls.__module__.partition(".")[0] == keras.__name__ for cls in classes)
