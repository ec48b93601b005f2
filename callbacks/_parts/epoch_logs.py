"""Converts between the logs of epochs as a checkpoint stores them, and Keras's `History`."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Literal, NotRequired, TypeAlias, TypedDict

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras

RestoreHistory: TypeAlias = bool | Literal["auto"]

# Each save writes the arrays of all epochs as text. This is room for a metric for each class.
_AUTO_ARRAY_SIZE = 4096


class EpochLogs(TypedDict):
    """The logs of one finished epoch. The field names are checkpoint keys.

    `initial_epoch` is that of the `fit` which has trained the epoch; 1.4.0 did not store it.
    """

    epoch: int
    logs: dict[str, object]
    initial_epoch: NotRequired[int]


def plain_logs(logs: Mapping[str, object], restore_history: RestoreHistory) -> dict[str, object]:
    """Converts logs to numbers, strings and lists; any other value becomes None.

    So does an array that the setting `restore_history` leaves out.
    """
    max_size = {"auto": _AUTO_ARRAY_SIZE, True: math.inf, False: -1}[restore_history]
    return {str(name): _plain(value, max_size) for name, value in logs.items()}


def _plain(value: object, max_size: float) -> object:
    if not isinstance(value, str | int | float | np.generic | np.ndarray | tf.Tensor):
        return None
    array = np.asarray(value.numpy() if isinstance(value, tf.Tensor) else value)
    if array.ndim and array.size > max_size:
        return None
    if array.dtype.kind == "f" or array.dtype.name == "bfloat16":
        return array.astype(float).tolist()
    return array.tolist() if array.dtype.kind in "biuU" else None


def epochs_of_fit(
    history: Sequence[EpochLogs], initial_epoch: int, epochs: int, *, has_later_fit: bool
) -> list[EpochLogs]:
    """Returns the epochs that belong to one `fit`, of a script that may have several.

    Args:
        history: The epochs of a checkpoint.
        initial_epoch: The argument of that `fit`.
        epochs: The argument of that `fit`.
        has_later_fit: Whether a later `fit` of the script may have written the checkpoint. If not,
            epochs beyond `epochs` stay, since the loaded weights are those of the last one.
    """
    own = [entry for entry in history if entry["epoch"] >= initial_epoch]
    if not has_later_fit:
        return own
    return [
        entry
        for entry in own
        if entry["epoch"] < epochs and entry.get("initial_epoch", 0) <= initial_epoch
    ]


def fill_history(history: keras.callbacks.History, epochs: Sequence[EpochLogs]) -> None:
    """Replaces the contents of a `History` by the logs of earlier epochs."""
    history.epoch = [entry["epoch"] for entry in epochs]
    history.history = {}
    for entry in epochs:
        for name, value in entry["logs"].items():
            restored = np.array(value) if isinstance(value, list) else value
            history.history.setdefault(name, []).append(restored)
