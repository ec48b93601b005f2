"""Saves the numbers that change during `fit` in the closures and globals of callbacks.

Unlike a callback's attributes, these variables belong to the whole script, so only numbers and
containers of them are saved. A string may be a secret, and a flag may ask this process to stop.
"""

from __future__ import annotations

import collections
import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple, TypeAlias

import numpy as np
import tensorflow as tf

from tfdist.state.attribute_parts import checksum_of, restore_in_place
from tfdist.state.callback_scopes import Scope

Changes: TypeAlias = dict[object, tuple[bool, object]]
"""For each changed entry of a scope, whether it was assigned anew, and its value."""
Saved: TypeAlias = dict[tuple[str, int], Changes]
"""The changes of each scope, by its name and the number of earlier scopes with that name."""

# What has more numbers when `fit` begins is data, and reading it would slow down each save.
_MAX_NUMBERS = 65_536
_MAX_DEPTH = 8


class _Initial(NamedTuple):
    """A value after `on_train_begin`; the checksum is None unless it is a few numbers."""

    value: object
    checksum: int | None


class Numbers:
    """Tracks the entries of one scope."""

    def __init__(self, scope: Scope) -> None:
        self.scope = scope
        self._initial = {key: _initial(value) for key, value in scope.read().items()}
        self._changed: set[object] = set()

    def changes(self) -> Changes:
        changes: Changes = {}
        for key, value in self.scope.read().items():
            initial = self._initial.get(key, _Initial(None, 0))
            if not isinstance(key, str | int) or not self._has_changed(key, value, initial):
                continue
            if math.isfinite(_count(value, math.inf)):
                self._changed.add(key)
                changes[key] = (value is not initial.value, value)
        return changes

    def _has_changed(self, key: object, value: object, initial: _Initial) -> bool:
        if key in self._changed:
            return True
        if initial.checksum is None:
            return False
        if value is initial.value and isinstance(value, dict):
            return False  # it is a scope itself
        return math.isfinite(_count(value, math.inf)) and checksum_of(value) != initial.checksum

    def restore(self, changes: Changes, *, keeps_values: bool) -> None:
        self._changed.update(changes)
        present = self.scope.read()
        for key, (is_assigned, value) in {} if keeps_values else changes.items():
            if is_assigned:
                self.scope.write(key, value)
            # None stands where only rank 0 has a list.
            elif present.get(key) is not None and not restore_in_place(present[key], value):
                self.scope.write(key, value)


def collect(scopes: Iterable[Numbers]) -> Saved:
    """Returns what has changed."""
    changes = {key: numbers.changes() for key, numbers in _by_key(scopes).items()}
    return {key: entries for key, entries in changes.items() if entries}


def restore(scopes: Iterable[Numbers], saved: Saved, *, keeps_values: bool) -> None:
    """Loads what `collect` returned. With `keeps_values`, it only notes what has changed."""
    for key, numbers in _by_key(scopes).items():
        numbers.restore(saved.get(key, {}), keeps_values=keeps_values)


def _by_key(scopes: Iterable[Numbers]) -> dict[tuple[str, int], Numbers]:
    distinct: dict[tuple[int, str], Numbers] = {}  # callbacks may share a variable
    for numbers in scopes:
        distinct.setdefault(numbers.scope.identity, numbers)
    counts = collections.Counter[str]()
    result = {}
    for numbers in distinct.values():
        result[numbers.scope.name, counts[numbers.scope.name]] = numbers
        counts[numbers.scope.name] += 1
    return result


def _initial(value: object) -> _Initial:
    if _count(value, _MAX_NUMBERS) <= _MAX_NUMBERS:
        return _Initial(value, checksum_of(value))
    return _Initial(None, None)


def _count(value: object, limit: float, depth: int = 0) -> float:
    """Returns how many numbers a value has; infinity if it has anything else, or too many."""
    if value is None or type(value) in (int, float) or isinstance(value, np.number):
        return 1
    if type(value) is np.ndarray:
        return value.size if value.dtype.kind in "iuf" else math.inf
    if isinstance(value, tf.Tensor) and not tf.is_symbolic_tensor(value):
        is_numeric = value.dtype.is_floating or value.dtype.is_integer
        return math.prod(value.shape) if is_numeric else math.inf
    if not isinstance(value, list | tuple | dict | collections.deque):
        return math.inf
    is_plain = type(value) in (list, tuple, dict, collections.deque)
    if not is_plain or len(value) > limit or depth > _MAX_DEPTH:
        return math.inf
    if isinstance(value, Mapping) and not all(isinstance(key, str | int) for key in value):
        return math.inf
    total = 0.0
    for item in list(value.values() if isinstance(value, Mapping) else value):
        total += _count(item, limit - total, depth + 1)
        if total > limit or math.isinf(total):
            return math.inf
    return total
