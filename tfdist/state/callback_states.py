"""What callbacks remember, so that a checkpoint can hold it."""

import warnings
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np

from tfdist._compat.keras_version import keras

_PLAIN = (bool, int, float, type(None))
# What Keras's own callbacks count and compare with; their other attributes are the arguments of this run.
_OF_KERAS = ("best", "best_epoch", "cooldown_counter", "epochs_since_last_save", "stopped_epoch", "wait")
# What every callback has.
_COMMON = frozenset({"model", "_model", "params", "validation_data", "_chief_worker_only", "_supports_tf_logs"})


def collect(callbacks: Sequence[Any]) -> list[dict[str, Any]]:
    """For each callback its class, and its state: by `get_state`, or for Keras's own what they count and compare with."""
    return [{"class": type(callback).__name__, "state": _state(callback)} for callback in callbacks]


def collect_numbers(callbacks: Sequence[Any]) -> list[dict[str, Any]]:
    """What a rank that joins must have in common with the others, since by it all ranks save, measure or end in the same step."""
    return [{"class": type(each).__name__, "state": _numbers(each)} for each in callbacks if _is_in_common(each)]


def restore_numbers(callbacks: Sequence[Any], states: Sequence[dict[str, Any]]) -> None:
    """Gives it to the same callbacks of another rank."""
    for callback, state in _with_states(filter(_is_in_common, callbacks), states):
        vars(callback).update(state)


def _numbers(callback: Any) -> dict[str, Any]:
    """Numbers and flags of our own callbacks; the weights that `EarlyStopping` goes back to; what `fit` returns."""
    if isinstance(callback, keras.callbacks.EarlyStopping):
        return {"best_weights": callback.best_weights}
    if isinstance(callback, keras.callbacks.History):
        return {"history": callback.history, "epoch": callback.epoch}
    return {name: value for name, value in vars(callback).items() if type(value) in _PLAIN}


def _is_in_common(callback: Any) -> bool:
    """Whether its numbers must be the same on all ranks; the classes of `tfdist.callbacks` say so themselves."""
    return getattr(callback, "is_replicated", False) or isinstance(
        callback, keras.callbacks.EarlyStopping | keras.callbacks.History
    )


def restore(callbacks: Sequence[Any], states: Sequence[dict[str, Any]]) -> None:
    """Gives callbacks their states back."""
    for callback, state in _with_states(callbacks, states):
        if hasattr(callback, "set_state"):
            callback.set_state(state)
        else:
            vars(callback).update(state)


def _with_states(callbacks: Iterable[Any], states: Sequence[dict[str, Any]]) -> Iterator[tuple[Any, dict[str, Any]]]:
    """Callbacks that have a state: the first of a class has that of the first, and so on; new ones have none."""
    left = list(states)
    for callback in callbacks:
        found = next((state for state in left if state["class"] == type(callback).__name__), None)
        if found is not None:
            left.remove(found)
            if found["state"] is not None:
                yield callback, found["state"]


def warn_of_others(callbacks: Sequence[Any]) -> None:
    """Names, in one warning, callbacks of the user that remember something and do not take part."""
    others = (each for each in callbacks if _package(each) not in (keras.__name__, "tfdist") and not hasattr(each, "get_state"))
    names = sorted({type(each).__name__ for each in others if vars(each).keys() - _COMMON})
    if names:
        warnings.warn(
            f"These callbacks have attributes that a checkpoint does not hold: {', '.join(names)}. Give them `get_state()`, which "
            "returns a dictionary of plain values, and `set_state(state)`.",
            stacklevel=2,
        )


def _state(callback: Any) -> dict[str, Any] | None:
    if hasattr(callback, "get_state"):
        return callback.get_state()
    if _package(callback) != keras.__name__:
        return None
    kept = {name: value for name, value in vars(callback).items() if name in _OF_KERAS}
    found = {name: value for name, value in kept.items() if isinstance(value, (*_PLAIN, np.number))}
    return {name: value.item() if isinstance(value, np.number) else value for name, value in found.items()}


def _package(callback: Any) -> str:
    return type(callback).__module__.partition(".")[0]
