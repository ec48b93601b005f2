"""Converts between the logs of epochs as a checkpoint stores them, and Keras's `History`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TypedDict

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras


class EpochLogs(TypedDict):
    """The logs of one finished epoch. The field names are checkpoint keys."""

    epoch: int
    logs: dict[str, object]


def plain_logs(logs: Mapping[str, object], *, keeps_arrays: bool) -> dict[str, object]:
    """Converts logs to numbers, strings and lists; any other value becomes None."""
    return {str(name): _plain(value, keeps_arrays=keeps_arrays) for name, value in logs.items()}


def _plain(value: object, *, keeps_arrays: bool) -> object:
    if not isinstance(value, str | int | float | np.generic | np.ndarray | tf.Tensor):
        return None
    array = np.asarray(value)
    if array.dtype.kind not in "biufU" or (array.ndim and not keeps_arrays):
        return None
    return array.tolist()


def fill_history(history: keras.callbacks.History, epochs: Sequence[EpochLogs]) -> None:
    """Replaces the contents of a `History` by the logs of earlier epochs."""
    history.epoch = [entry["epoch"] for entry in epochs]
    history.history = {}
    for entry in epochs:
        for name, value in entry["logs"].items():
            restored = np.array(value) if isinstance(value, list) else value
            history.history.setdefault(name, []).append(restored)
