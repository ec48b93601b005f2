"""Saves the attributes that a user's callbacks change during `fit`.

`attribute_parts` divides the attributes into parts. A part is saved if it has changed since
`on_train_begin`.
"""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Iterable, Mapping, Sequence
from typing import cast, TypeAlias

import numpy as np

from tfdist._compat.keras_version import keras
from tfdist.attached import Field, NotCopied, Record
from tfdist.comm.serialization import dumps, loads
from tfdist.comm.tensor_codecs import TENSOR_CODECS
from tfdist.errors import CheckpointError, UnsupportedError
from tfdist.graph.user_code import is_library_module
from tfdist.state import callback_numbers
from tfdist.state.attribute_parts import (
    is_restored_in_place,
    Part,
    parts_of,
    Path,
    restore_in_place,
    state_of,
    takes_attributes,
    Unnamed,
)
from tfdist.state.callback_scopes import (
    assigned_by_signals,
    attribute_identity,
    scopes_of,
    Signalled,
)

LeftOut: TypeAlias = tuple[str, str, str, str]
"""What cannot be saved: the callback's class, "attribute" or "variable", its name and its type."""

_NUMBERS = "<closures and globals>"  # unlike the name of any class
_ADVICE = {
    "attribute": (
        "Keep its contents in lists or arrays, or define `get_state()`, which returns a dictionary "
        "of plain values, and `set_state(state)`."
    ),
    "variable": (
        "Keep it in an attribute of a callback class, which can hold strings, flags and containers "
        "of any size."
    ),
}


@dataclasses.dataclass
class _Tracked(NotCopied):
    """The parts of a callback's attributes after `on_train_begin`, and which have changed since.

    `initial` holds each part's checksum, or the part itself if it has no checksum. `numbers` tracks
    what the callback's functions keep elsewhere. `signalled` identifies the scopes that signal
    handlers may assign.
    """

    initial: dict[Path, tuple[int | None, object]] | None = None
    changed: set[Path] = dataclasses.field(default_factory=set)
    may_start_afresh: bool = False
    numbers: list[callback_numbers.Numbers] | None = None
    signalled: Signalled = dataclasses.field(default_factory=Signalled)


class _CallbackInfo(Record):
    """A callback of the user's."""

    tracked = Field[_Tracked | None](None)


def begin(callbacks: Sequence[keras.callbacks.Callback]) -> None:
    """Notes the attributes after all `on_train_begin` hooks, which a restarted script runs too."""
    _numbers_of(callbacks)
    for callback in filter(_is_tracked, callbacks):
        if _tracked(callback).initial is not None:
            continue
        _tracked(callback).initial = {
            path: (part.checksum, part.value if part.checksum is None else None)
            for path, part in parts_of(callback, callbacks).items()
        }


def end(callbacks: Sequence[keras.callbacks.Callback]) -> None:
    """Forgets what `begin` has noted."""
    for callback in callbacks:
        _CallbackInfo.tracked.pop(callback, None)


def exclude(callbacks: Iterable[keras.callbacks.Callback]) -> None:
    """Allows these callbacks to have state that cannot be saved, until `end` is called."""
    for callback in callbacks:
        _tracked(callback).may_start_afresh = True


def save(callbacks: Sequence[keras.callbacks.Callback]) -> bytes:
    """Returns the parts that have changed; empty if there are none.

    Raises:
        UnsupportedError: If one cannot be saved.
    """
    data, left_out = collect(callbacks)
    if left_out:
        callback, place, name, kind = left_out[0]
        raise UnsupportedError(
            f"A checkpoint cannot hold this {place}, which the callback {callback} has changed "
            f"during `fit`. {_ADVICE[place]} If the callback may start afresh, pass it in "
            "CheckpointAndResume(exclude=[...]).",
            **{place: name},
            type=kind,
        )
    return data


def collect(callbacks: Sequence[keras.callbacks.Callback]) -> tuple[bytes, list[LeftOut]]:
    """Returns the changed parts that can be saved, and describes the others."""
    states = []
    left_out: list[LeftOut] = []
    for callback in filter(_is_tracked, callbacks):
        name = type(callback).__name__
        changes, others = _changes(callback, callbacks)
        states.append((name, changes))
        if not _tracked(callback).may_start_afresh:
            left_out += [
                (name, "attribute", _name(path), type(one).__name__) for path, one in others.items()
            ]
    left_out += _unsavable_variables(callbacks)
    is_stopping = any(map(_is_stopping, callbacks))
    numbers = callback_numbers.collect(_numbers_of(callbacks), is_stopping=is_stopping)
    entries = [*states, (_NUMBERS, numbers)]
    has_changes = any(changes for _, changes in entries)
    return dumps(entries, TENSOR_CODECS) if has_changes else b"", left_out


def why_incomplete(
    callbacks: Sequence[keras.callbacks.Callback], left_out: Iterable[LeftOut]
) -> str:
    """Returns a message on state that a joining worker's callbacks cannot receive.

    Returns "" if no entry of `left_out` belongs to one of `callbacks`.
    """
    classes = {type(callback).__name__ for callback in callbacks}
    variables = {numbers.scope.name for numbers in _numbers_of(callbacks)}
    for callback, place, name, kind in left_out:
        if name in variables if place == "variable" else callback in classes:
            return (
                f"The callback {callback} has changed its {place} `{name}` during `fit`, and that "
                f"{kind} cannot be sent. {_ADVICE[place]} If the callback may start afresh, have "
                "its `get_state` return an empty dictionary, or pass it in "
                "CheckpointAndResume(exclude=[...])."
            )
    return ""


def restore(
    callbacks: Sequence[keras.callbacks.Callback], data: bytes, *, keeps_numbers: bool = False
) -> None:
    """Loads what `save` returned; callbacks are matched by class and order.

    With `keeps_numbers`, closures and globals keep their present values.
    """
    numbers, attributes = _decode(callbacks, data)
    callback_numbers.restore(_numbers_of(callbacks), numbers, keeps_values=keeps_numbers)
    for callback, changes in attributes:
        _restore(callback, parts_of(callback, callbacks), changes)


def mark_changed(callbacks: Sequence[keras.callbacks.Callback], data: bytes) -> None:
    """Makes `save` include the parts that are in an earlier result, with their present values."""
    numbers, attributes = _decode(callbacks, data)
    callback_numbers.restore(_numbers_of(callbacks), numbers, keeps_values=True)
    for callback, changes in attributes:
        _tracked(callback).changed.update(changes)


def _decode(
    callbacks: Sequence[keras.callbacks.Callback], data: bytes
) -> tuple[callback_numbers.Saved, list[tuple[keras.callbacks.Callback, dict[Path, object]]]]:
    """Returns the saved closures and globals, and each callback with its saved attributes."""
    left = cast(list[tuple[str, dict[Path, object]]], loads(data, TENSOR_CODECS) if data else [])
    numbers = cast(callback_numbers.Saved, dict(left).get(_NUMBERS, {}))
    attributes = []
    for callback in filter(_is_tracked, callbacks):
        names = [name for name, _ in left]
        if type(callback).__name__ in names:
            _, changes = left.pop(names.index(type(callback).__name__))
            attributes.append((callback, changes))
    return numbers, attributes


def _numbers_of(callbacks: Sequence[keras.callbacks.Callback]) -> list[callback_numbers.Numbers]:
    """Returns the trackers of the callbacks' scopes, which note their values on the first call."""
    numbers = []
    signalled = None
    for callback in callbacks:
        # A helper that tfdist adds during `fit` has no model.
        if hasattr(callback, "get_state") or getattr(callback, "model", None) is None:
            continue
        tracked = _tracked(callback)
        if tracked.numbers is None:
            if signalled is None:
                signalled = assigned_by_signals(callbacks)
            tracked.signalled = signalled
            tracked.numbers = [
                callback_numbers.Numbers(scope, signalled) for scope in scopes_of(callback)
            ]
        numbers += tracked.numbers
    return numbers


def _unsavable_variables(callbacks: Sequence[keras.callbacks.Callback]) -> list[LeftOut]:
    """Describes the closures and globals to which a callback has assigned what cannot be saved."""
    saved_with_attributes = {
        id(value)
        for callback in filter(_is_tracked, callbacks)
        for _, value in (_tracked(callback).initial or {}).values()
        if value is not None
    }
    left_out = []
    for callback in callbacks:
        if _tracked(callback).may_start_afresh:
            continue
        scopes = [
            numbers
            for numbers in _numbers_of([callback])
            if id(numbers.scope.owner) not in saved_with_attributes
        ]
        # A restored flag such as `is_applied` would keep the restart from repeating a lost change.
        needs_all = any(numbers.has_changed_flag_of_object() for numbers in scopes)
        for numbers in scopes:
            if kind := numbers.unsavable_type() or (needs_all and numbers.unsaved_type()):
                left_out.append((type(callback).__name__, "variable", numbers.scope.name, kind))
    return left_out


def _is_tracked(callback: keras.callbacks.Callback) -> bool:
    return not hasattr(callback, "get_state") and not is_library_module(type(callback).__module__)


def _tracked(callback: keras.callbacks.Callback) -> _Tracked:
    tracked = _CallbackInfo.tracked.get_own(callback, None) or _Tracked()
    _CallbackInfo.tracked.put(callback, tracked)
    return tracked


def _changes(
    callback: keras.callbacks.Callback,
    callbacks: Sequence[keras.callbacks.Callback],
) -> tuple[dict[Path, object], dict[Path, object]]:
    """Returns the states of the changed parts, and the values of those that cannot be saved."""
    tracked = _tracked(callback)
    if tracked.initial is None:  # no hook has run since `on_train_begin`
        return {}, {}
    changes = {}
    others = {}
    is_stopping = _is_stopping(callback)
    parts = parts_of(callback, callbacks)
    for path, part in parts.items():
        if path:
            identity = attribute_identity(parts.get(path[:-1], part).value, path[-1])
            if tracked.signalled.is_request(identity, part.value, is_stopping=is_stopping):
                continue
        checksum, value = tracked.initial.get(path, (None, None))
        is_same = part.value is value if part.checksum is None else part.checksum == checksum
        if is_same and path not in tracked.changed:
            continue
        if _can_restore(path, part, tracked.initial):
            tracked.changed.add(path)
            changes[path] = state_of(part.value)
        else:
            others[path] = part.value
    return changes, others


def _is_stopping(callback: keras.callbacks.Callback) -> bool:
    return bool(getattr(getattr(callback, "model", None), "stop_training", False))


def _can_restore(path: Path, part: Part, initial: Mapping[Path, tuple[int | None, object]]) -> bool:
    """Returns whether a restarted script has an object or attribute to load a part into."""
    if part.checksum is None:
        return False
    if is_restored_in_place(part.value):
        return path in initial
    if path[:-1] in initial and takes_attributes(initial[path[:-1]][1]):
        return True
    is_mutable = isinstance(part.value, dict | list | set | collections.deque | np.ndarray)
    return path in initial and (part.replace is not None or is_mutable)


def _restore(
    callback: keras.callbacks.Callback, parts: Mapping[Path, Part], changes: dict[Path, object]
) -> None:
    for path, state in changes.items():
        part = parts.get(path)
        parent = parts.get(path[:-1])
        _tracked(callback).changed.add(path)
        if part is not None and restore_in_place(part.value, state):
            continue
        if part is not None and part.replace is not None:
            part.replace(state)
        elif parent is not None and takes_attributes(parent.value):
            object.__setattr__(parent.value, str(path[-1]), state)
        else:
            raise CheckpointError(
                f"The checkpoint holds state for which the callback {type(callback).__name__} has "
                "no place any more. Undo the change, or pass the callback in "
                "CheckpointAndResume(exclude=[...]).",
                attribute=_name(path),
            )


def _name(path: Path) -> str:
    return ".".join(str(step) for step in path if not isinstance(step, Unnamed))
