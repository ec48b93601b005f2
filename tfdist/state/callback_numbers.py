"""Saves the numbers that callbacks change during `fit` in their closures and globals.

Unlike a callback's attributes, these variables belong to the whole script, so only numbers and
containers of them are saved, and a flag only in a variable that the callback assigns itself. A
string may be a secret, and any other flag may ask this process to stop.
"""

from __future__ import annotations

import collections
import math
from collections.abc import Iterable
from typing import cast, NamedTuple, TypeAlias

import numpy as np
from tensorflow.python.framework.ops import EagerTensor

from tfdist.state.attribute_parts import checksum_of, restore_in_place
from tfdist.state.callback_scopes import add_scope, FLAGS, Scope, Signalled

Changes: TypeAlias = dict[object, tuple[bool, object]]
"""For each changed entry of a scope, whether it was assigned anew, and its value."""
Saved: TypeAlias = dict[tuple[str, int], Changes]
"""The changes of each scope, by its name and the number of earlier scopes with that name."""

# More numbers are data. At each save, comparing them would be slow, and so would writing them one
# by one. An array is written at once, so there it counts as one number.
_MAX_NUMBERS = 65_536
_MAX_DEPTH = 8
_SEQUENCES = (list, tuple, collections.deque)


class _Initial(NamedTuple):
    """A value after `on_train_begin`; the checksum is None unless its contents are compared."""

    value: object
    checksum: int | None = None


class Numbers:
    """Tracks the entries of one scope."""

    def __init__(self, scope: Scope, signalled: Signalled) -> None:
        self._signalled = signalled
        self._is_only_signalled = scope.identity in signalled.exclusive
        self._is_also_signalled = scope.identity in signalled.shared
        self.scope = scope._replace(is_own=scope.is_own and not self._is_only_signalled)
        self._changed: dict[object, bool] = {}  # whether each was assigned anew
        self._initial: dict[object, _Initial] = {}
        room: float = _MAX_NUMBERS
        for key, value in scope.entries().items():
            # A dictionary is a scope itself.
            size = math.inf if isinstance(value, dict) else _count(value, room, in_arrays=True)
            self._initial[key] = _Initial(value, checksum_of(value) if size <= room else None)
            room -= size if size <= room else 0

    def changes(self, *, is_stopping: bool) -> Changes:
        changes: Changes = {}
        room: float = _MAX_NUMBERS
        for key, value in self.scope.entries().items():
            initial = self._initial.get(key, _Initial(None))
            is_assigned = value is not initial.value
            if is_assigned and not self.scope.is_assignable:
                continue  # by other code, such as the input or a signal handler
            if self._signalled.is_request(self.scope.identity, value, is_stopping=is_stopping):
                continue
            is_changed = is_assigned or key in self._changed
            if not is_changed and initial.checksum is None:
                continue
            size = 1 if self._is_own_flag(value) else _count(value, room, in_arrays=False)
            if size <= room and (is_changed or checksum_of(value) != initial.checksum):
                room -= size
                self._changed[key] = is_assigned or self._changed.get(key, False)
                changes[key] = (self._changed[key], value)
        return changes

    def unsavable_type(self) -> str:
        """Returns the type of a value that the callback has assigned and that cannot be saved.

        The result is "" if there is none, or if other code may have assigned it.
        """
        if not self.scope.is_own:
            return ""
        value = self.scope.entries().get("")
        if value is self._initial.get("", _Initial(None)).value or self._is_own_flag(value):
            return ""
        fits = _count(value, _MAX_NUMBERS, in_arrays=False) <= _MAX_NUMBERS
        return "" if fits else type(value).__name__

    def has_changed_flag_of_object(self) -> bool:
        """Returns whether a method has changed a flag of its object, which is saved."""
        if not self.scope.is_own or self.scope.owner is None or self._is_also_signalled:
            return False
        return bool(self._type_of_change(FLAGS))

    def unsaved_type(self) -> str:
        """Returns the type of a changed string or flag that starts afresh, or else ""."""
        if self.scope.is_own or self._is_only_signalled or not self.scope.is_assignable:
            return ""
        return self._type_of_change((str,) if self._is_also_signalled else (str, *FLAGS))

    def _type_of_change(self, kinds: tuple[type, ...]) -> str:
        for key, value in self.scope.entries().items():
            initial = self._initial.get(key, _Initial(None)).value
            if type(value) in kinds and (type(initial) not in kinds or value != initial):
                return type(value).__name__
        return ""

    def _is_own_flag(self, value: object) -> bool:
        return self.scope.is_own and type(value) in FLAGS

    def restore(self, changes: Changes, *, keeps_values: bool) -> None:
        present = self.scope.entries()
        for key, (is_assigned, value) in changes.items():
            self._changed[key] = is_assigned
            if keeps_values:
                continue
            if is_assigned:
                self.scope.write(key, value)
            else:  # this does nothing on a rank that has None in place of rank 0's list
                _restore_within(present.get(key), value)


def collect(scopes: Iterable[Numbers], *, is_stopping: bool) -> Saved:
    """Returns what has changed, except for a signal's request to stop."""
    changes = {
        key: numbers.changes(is_stopping=is_stopping) for key, numbers in _by_key(scopes).items()
    }
    return {key: entries for key, entries in changes.items() if entries}


def restore(scopes: Iterable[Numbers], saved: Saved, *, keeps_values: bool) -> None:
    """Loads what `collect` returned. With `keeps_values`, it only notes what has changed."""
    for key, numbers in _by_key(scopes).items():
        numbers.restore(saved.get(key, {}), keeps_values=keeps_values)


def _by_key(trackers: Iterable[Numbers]) -> dict[tuple[str, int], Numbers]:
    scopes: dict[tuple[int, str], Scope] = {}  # callbacks may share a variable
    of_scope = {}
    for numbers in trackers:
        add_scope(scopes, numbers.scope)
        of_scope[id(numbers.scope)] = numbers
    counts = collections.Counter[str]()
    result = {}
    for scope in scopes.values():
        result[scope.name, counts[scope.name]] = of_scope[id(scope)]
        counts[scope.name] += 1
    return result


def _restore_within(present: object, saved: object) -> object:
    """Loads `saved` into the containers of `present`, which the script may also refer to.

    Returns `present` if that has worked, and otherwise `saved`.
    """
    if type(present) is type(saved) and type(saved) in (list, tuple):
        old, new = cast(list[object], present), cast(list[object], saved)
        if len(old) == len(new):
            saved = type(new)(map(_restore_within, old, new))
    return present if restore_in_place(present, saved) else saved


def _count(value: object, limit: float, *, in_arrays: bool, depth: int = 0) -> float:
    """Returns how many numbers a value has; infinity if it has anything else, or too many.

    Without `in_arrays`, an array counts as one.
    """
    kind = type(value)
    if value is None or kind in (int, float) or issubclass(kind, np.number):
        return 1
    if kind in (np.ndarray, EagerTensor):
        array = cast(np.ndarray, value)
        if not array.dtype.name.startswith(("float", "int", "uint")):
            return math.inf
        return math.prod(array.shape) if in_arrays else 1
    if kind is dict and all(type(key) in (str, int) for key in cast(dict[object, object], value)):
        value = list(cast(dict[object, object], value).values())
    elif kind not in _SEQUENCES:
        return math.inf
    items = cast(list[object], value)
    if len(items) > limit or depth > _MAX_DEPTH:
        return math.inf
    total = 0.0
    for item in list(items):
        total += _count(item, limit - total, in_arrays=in_arrays, depth=depth + 1)
        if total > limit:
            return math.inf
    return total
