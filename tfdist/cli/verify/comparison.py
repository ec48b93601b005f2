"""Decides whether two snapshots of a training step differ by more than rounding.

Sizes are root mean squares. The largest error would not do: in a large network, rounding moves a
few activations across the kink of a ReLU, which changes single gradient elements by percents.
"""

import collections
import dataclasses
import enum
import math
from typing import NamedTuple, TypeAlias

import numpy as np

# A value, such as a loss, is less sensitive to rounding than a gradient: it gets this part of rtol.
_VALUE_FRACTION = 0.1
# A bound on how far two normalized updates, such as Adam's, can be apart, in learning rates.
_MAX_UPDATE = 10.0


class Kind(enum.Enum):
    """What an array is, in the order in which differences are reported."""

    OUTPUT = enum.auto()  # a loss, or another result of the step
    TRAINABLE = enum.auto()
    NON_TRAINABLE = enum.auto()
    SLOT = enum.auto()  # a statistic of one weight's gradients
    AVERAGE = enum.auto()  # an optimizer's moving average of one weight
    OPTIMIZER = enum.auto()  # any other state, such as the iteration count


WEIGHTS = (Kind.TRAINABLE, Kind.NON_TRAINABLE)


@dataclasses.dataclass(frozen=True)
class Entry:
    """The value of a variable or output after a step.

    Attributes:
        name: The name to show.
        kind: What it is.
        value: The unsharded value.
        group: A label shared by entries of one unit, such as all momentums of an optimizer.
        weight: For a slot or average, the key of its weight.
        learning_rate: For a slot, the learning rate of its optimizer.
    """

    name: str
    kind: Kind
    value: np.ndarray
    group: str = ""
    weight: str = ""
    learning_rate: float = 0.0


Snapshot: TypeAlias = dict[str, Entry]
"""Entries by a key that is equal in all processes, which Keras's names are not."""


class Tolerance(NamedTuple):
    """How large an error may be.

    Attributes:
        rtol: The error relative to the size of a weight's update, or of an optimizer slot's value.
        atol: The absolute error. Slots get none, since squared gradients are tiny.
        floor: The fraction of a group's largest scale that is added to the scale of each entry in
            the group. An entry's scale is what `rtol` multiplies, such as the size of a weight's
            update. With 0.01, a weight that has not moved may still be off by `rtol` times 1 % of
            the largest update. A gradient that should be zero is rounding noise, which grows with
            the other gradients.
    """

    rtol: float = 1e-2
    atol: float = 1e-6
    floor: float = 1e-2


HALF_PRECISION = Tolerance(rtol=0.1, floor=0.1)


class Difference(NamedTuple):
    """An entry that differs, and a description of how."""

    name: str
    detail: str


def compare(
    expected: Snapshot, actual: Snapshot, previous: Snapshot, tolerance: Tolerance
) -> list[Difference]:
    """Returns the entries that differ: outputs first, then weights, then optimizer state.

    Args:
        expected: The reference's snapshot after a step.
        actual: A rank's snapshot after that step. Additional entries are ignored.
        previous: The reference's snapshot before the step.
        tolerance: How large an error may be.
    """
    limits = _error_limits(expected, previous, tolerance)
    slots = collections.defaultdict(list)
    for key, entry in expected.items():
        if entry.kind is Kind.SLOT and key in actual:
            slots[entry.weight].append(_SlotPair(entry, actual[key].value, limits[key]))

    differences = []
    for key, entry in sorted(expected.items(), key=lambda item: item[1].kind.value):
        if key not in actual:
            differences.append(Difference(entry.name, "exists only in plain Keras"))
            continue
        weight = entry.weight if entry.kind is Kind.AVERAGE else key
        noise = _amplified_noise(slots[weight], entry.value.shape)
        detail = _describe_error(entry.value, actual[key].value, limits[key], noise)
        if detail:
            differences.append(Difference(entry.name, detail))
    return differences


class _SlotPair(NamedTuple):
    expected: Entry
    actual: np.ndarray
    limit: float


def _error_limits(expected: Snapshot, previous: Snapshot, tolerance: Tolerance) -> dict[str, float]:
    """Returns the largest acceptable error of each entry."""
    scales = {key: _scale(entry, previous.get(key)) for key, entry in expected.items()}
    largest: dict[str, float] = collections.defaultdict(float)
    for key, entry in expected.items():
        if entry.group:
            largest[entry.group] = max(largest[entry.group], scales[key])

    limits = dict.fromkeys(expected, 0.0)
    for key, entry in expected.items():
        if not _is_inexact(entry.value):
            continue
        limits[key] = tolerance.rtol * (scales[key] + tolerance.floor * largest[entry.group])
        # An update may be smaller than the last bit of its weight.
        limits[key] += float(np.finfo(entry.value.dtype).eps) * _rms(entry.value)
        if entry.kind is not Kind.SLOT:
            limits[key] += tolerance.atol
    return limits


def _scale(entry: Entry, previous: Entry | None) -> float:
    """Returns the size that an entry's error is relative to."""
    if not _is_inexact(entry.value):
        return 0.0
    if entry.kind is Kind.SLOT:
        return _rms(entry.value)
    # With a small learning rate, even a wrong update is tiny beside the weight.
    if entry.kind in WEIGHTS and previous is not None and previous.value.shape == entry.value.shape:
        return _rms(_errors(entry.value, previous.value))
    return _VALUE_FRACTION * _rms(entry.value)


def _amplified_noise(slots: list[_SlotPair], shape: tuple[int, ...]) -> np.ndarray | float:
    """Returns how far rounding errors in the gradient may have moved each element of a weight.

    Adam and its relatives divide a gradient by its own size, so they turn a gradient that is only
    noise into a full update. If the slots agree, each element may therefore differ in proportion to
    the relative error of its slots.
    """
    slots = [slot for slot in slots if slot.expected.value.shape == slot.actual.shape == shape]
    if not slots:
        return 0.0

    relative = np.zeros(shape)
    for slot in slots:
        errors = _errors(slot.expected.value, slot.actual)
        if not np.isfinite(slot.actual).all() or _rms(errors) > slot.limit:
            return 0.0
        sizes = np.maximum(np.abs(slot.expected.value), np.abs(slot.actual))
        relative = np.fmax(relative, errors / np.where(sizes > 0, sizes, 1))

    max_update = _MAX_UPDATE * max(slot.expected.learning_rate for slot in slots)
    is_only_noise = all(_rms(slot.expected.value) <= slot.limit for slot in slots)
    # Two draws of noise may agree in some elements by chance.
    if is_only_noise and _rms(relative) > 0.1:
        return max_update
    return max_update * np.minimum(relative, 1)


def _describe_error(
    expected: np.ndarray, actual: np.ndarray, limit: float, noise: np.ndarray | float
) -> str:
    """Returns how two arrays differ, or "" if they agree."""
    if expected.shape != actual.shape:
        return f"has shape {actual.shape}, but {expected.shape} in plain Keras"

    if _is_inexact(expected):
        errors = np.maximum(_errors(expected, actual) - noise, 0)
    else:
        errors = np.where(expected == actual, 0, math.inf)
    error = _rms(errors) if np.isfinite(errors).all() else math.inf
    if error <= limit:
        return ""

    index = np.unravel_index(np.argmax(errors), expected.shape)
    detail = f"is {actual[index]!s}, but {expected[index]!s} in plain Keras"
    if index:
        detail = f"at {[int(position) for position in index]} {detail}"
    if math.isfinite(error):
        detail += f" (error {error:.2g}, allowed {limit:.2g})"
    return detail


def _errors(expected: np.ndarray, actual: np.ndarray) -> np.ndarray:
    """Returns absolute errors, which are infinite where only one of the arrays is NaN."""
    is_equal = (expected == actual) | (np.isnan(expected) & np.isnan(actual))
    with np.errstate(invalid="ignore", over="ignore"):
        errors = np.abs(expected - actual)
    return np.where(is_equal, 0, np.where(np.isnan(errors), math.inf, errors))


def _rms(values: np.ndarray) -> float:
    """Returns the root mean square of the finite elements."""
    finite = np.abs(values[np.isfinite(values)])
    if not finite.size:
        return 0.0
    return math.sqrt(np.square(finite, dtype=np.float64).mean())


def _is_inexact(values: np.ndarray) -> bool:
    return np.issubdtype(values.dtype, np.inexact)
