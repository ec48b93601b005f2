"""Summaries of arrays, by which ranks compare them up to rounding without sending them."""

from __future__ import annotations

import functools
import math
from typing import NamedTuple

import numpy as np
import tensorflow as tf

from tfdist._compat.variables import first_copy
from tfdist.state.chunks import view_of

MAX_ELEMENTS = 2**14
"""How many elements `summarize` reads."""
_PART_ELEMENTS = 2**22
_NUM_PROJECTIONS = 3
# The relative differences that rounding explains. Of integers, only the projections are rounded.
_ROUNDING = 1e-4
_HALF_ROUNDING = 2e-2
_INTEGER_ROUNDING = 1e-12
# A difference of nearly equal numbers, such as the mean of centered data, is all rounding error.
_NOISE = 1e-6


class Summary(NamedTuple):
    """A few numbers that are close for two arrays if, and almost only if, the arrays are close."""

    dtype: str
    shape: list[int]
    numbers: list[float]  # all elements of a tiny array, else random projections

    def __str__(self) -> str:
        if math.prod(self.shape) <= _NUM_PROJECTIONS:
            return ", ".join(f"{number:.7g}" for number in self.numbers)
        return f"an array of shape {tuple(self.shape)} with checksum {self.numbers[0]:.5g}"


def summarize(array: np.ndarray) -> Summary:
    """Summarizes an array, from at most 16,384 elements that are spread over it."""
    flat = array.reshape(-1)
    positions, weights = _sampling()
    if flat.size > MAX_ELEMENTS:
        flat = flat[(positions * flat.size).astype(np.int64)]
    numbers = flat.astype(np.float64)
    numbers[~np.isfinite(numbers)] = 0
    if numbers.size > _NUM_PROJECTIONS:
        numbers = (weights[:, : numbers.size] * numbers).sum(axis=1)
    return Summary(array.dtype.name, list(array.shape), numbers.tolist())


def summarize_in_full(array: np.ndarray) -> Summary:
    """Summarizes an array from all of its elements, a part at a time."""
    flat = array.reshape(-1)
    _, weights = _sampling()
    generator = np.random.RandomState(1)
    numbers = np.zeros(_NUM_PROJECTIONS)
    for start in range(0, flat.size, _PART_ELEMENTS):
        part = flat[start : start + _PART_ELEMENTS].astype(np.float64)
        part = np.pad(np.nan_to_num(part, posinf=0, neginf=0), (0, -part.size % MAX_ELEMENTS))
        projections = part.reshape(-1, MAX_ELEMENTS) @ weights.T
        numbers += generator.standard_normal(len(projections)) @ projections
    return Summary(array.dtype.name, list(array.shape), numbers.tolist())


def summarize_variable(variable: tf.Variable) -> Summary:
    """Summarizes all elements of a variable's first copy, in eager code."""
    array = np.asarray(view_of(first_copy(variable))._numpy())
    return summarize(array) if array.size <= MAX_ELEMENTS else summarize_in_full(array)


@functools.cache
def _sampling() -> tuple[np.ndarray, np.ndarray]:
    # Unlike `default_rng`, this generator draws the same numbers in every version of NumPy.
    generator = np.random.RandomState(0)
    positions = np.sort(generator.random_sample(MAX_ELEMENTS))
    return positions, generator.standard_normal((_NUM_PROJECTIONS, MAX_ELEMENTS))


def are_equal_up_to_rounding(one: Summary, other: Summary) -> bool:
    """Returns whether two arrays have one shape, and values that only rounding has changed."""
    return one.shape == other.shape and _are_close(one, other, _tolerance(one))


def is_noise_apart(one: Summary, other: Summary) -> bool:
    """Returns whether two arrays differ only by the rounding error of values that should be 0."""
    return _are_close(one, other, 0.0, _NOISE)


def are_alike(one: Summary, other: Summary) -> bool:
    """Returns whether rounding explains the difference of two arrays, also of ones near 0."""
    return are_equal_up_to_rounding(one, other) or is_noise_apart(one, other)


def _tolerance(summary: Summary) -> float:
    if "float" not in summary.dtype:
        return _INTEGER_ROUNDING
    return _HALF_ROUNDING if "float16" in summary.dtype else _ROUNDING


def _are_close(one: Summary, other: Summary, relative: float, absolute: float = 0.0) -> bool:
    scale = max(math.hypot(*one.numbers), math.hypot(*other.numbers))
    return math.dist(one.numbers, other.numbers) <= relative * scale + absolute
