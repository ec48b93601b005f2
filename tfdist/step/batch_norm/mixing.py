"""Tests whether the shards of a batch look like random parts of it.

It is an analysis of variance, for each array of inputs and labels: how much of the variance lies
between the shards' means, and whether chance can explain that. Uses only NumPy.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

_NUM_ARRAYS = 8
_NUM_FEATURES = 64
_MIN_SHARE = 0.05
"""The share of the variance between shards, below which their statistics hardly differ."""
_TAIL = 9.0
"""Chance passes the threshold with a probability below exp(-9); Laurent and Massart 2000."""
# The columns of a summary's row, which the sums of the features and of their squares follow.
_COUNT, _IS_CATEGORICAL, _SUMS = range(3)


def summarize(arrays: Sequence[np.ndarray]) -> np.ndarray:
    """Returns one shard's summary, which has the same shape for any arrays of samples."""
    summary = np.zeros((_NUM_ARRAYS, _SUMS + 2 * _NUM_FEATURES))
    for row, array in zip(summary, arrays, strict=False):
        row[_COUNT] = len(array)
        if array.size and array.dtype.kind not in "OSUc":
            features, row[_IS_CATEGORICAL] = _features(array)
            row[_SUMS:] = np.concatenate([features.sum(0), np.square(features).sum(0)])
    return summary


def sample_counts(summaries: np.ndarray) -> np.ndarray:
    """Returns the size of each shard, given their stacked summaries."""
    return summaries[:, 0, _COUNT].astype(int)


def are_unlike(summaries: np.ndarray) -> bool:
    """Returns whether shards differ clearly, given their stacked summaries."""
    return any(_is_grouped(rows[rows[:, _COUNT] > 0]) for rows in summaries.swapaxes(0, 1))


def _features(array: np.ndarray) -> tuple[np.ndarray, bool]:
    """Returns a row for each sample, and whether the rows are one-hot classes."""
    values = np.nan_to_num(array.astype(np.float32), posinf=0, neginf=0)
    if array.size == len(array) and np.array_equal(values, values.round()):
        classes = values.ravel().astype(np.int64)
    elif values.ndim == 2 and np.isin(values, (0, 1)).all() and (values.sum(1) == 1).all():
        classes = values.argmax(1)
    else:
        # As in batch normalization, the last axis has the channels.
        channels = values.reshape(len(values), -1, values.shape[-1] if values.ndim > 1 else 1)
        columns = np.linspace(0, channels.shape[-1] - 1, _NUM_FEATURES).astype(int)
        return channels.mean(1, dtype=np.float64)[:, columns], False
    return np.eye(_NUM_FEATURES)[classes % _NUM_FEATURES], True


def _is_grouped(rows: np.ndarray) -> bool:
    is_categorical = rows[:, _IS_CATEGORICAL].astype(bool)
    if len(rows) < 2 or is_categorical.any() != is_categorical.all():
        return False
    counts = rows[:, _COUNT]
    sums, squares = np.split(rows[:, _SUMS:], 2, axis=1)
    total = counts.sum()
    offset = np.square(sums.sum(0)) / total
    variances = squares.sum(0) - offset
    if variances.sum() <= 1e-9 * squares.sum():  # all samples are equal, up to rounding
        return False
    share = ((np.square(sums) / counts[:, None]).sum(0) - offset).sum() / variances.sum()

    # Continuous features may all move together. Classes vary independently, but for their sum.
    dimensions = 1.0
    if is_categorical.all():
        dimensions = max(variances.sum() ** 2 / np.square(variances).sum() - 1, 1.0)
    degrees = dimensions * (len(rows) - 1)
    chi_square = (total - 1) * share * dimensions
    threshold = degrees + 2 * math.sqrt(degrees * _TAIL) + 2 * _TAIL
    return bool(share > _MIN_SHARE and chi_square > threshold)
