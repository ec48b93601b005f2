"""Saves what a user's callbacks change during `fit`, in attributes, closures and globals.

`attribute_parts` divides these into parts. A part is saved if it has changed since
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
from tfdist.state.attribute_parts import (
    can_be_saved,
    is_restored_in_place,
    Key,
    Part,
    parts_of,
    Path,
    restore_in_place,
    state_of,
    takes_attributes,
    Unnamed,
)

LeftOut: TypeAlias = tuple[str, str, str, str]
"""Describes a value that cannot be saved.

It has the class of its callback, the name in its `Key`, the attribute or variable, and its type.
"""
_Initial: TypeAlias = dict[Path, tuple[int | None, object]]

_ADVICE = (
    "Keep its contents in lists or arrays, or define `get_state()`, which returns a dictionary of "
    "plain values, and `set_state(state)`."
)


@dataclasses.dataclass
class _Tracked(NotCopied):
    """The parts of a callback's attributes after `on_train_begin`, and which have changed since.

    `initial` holds each part's checksum, or the part itself if it has no checksum.
    """

    initial: dict[Key, _Initial] | None = None
    changed: set[tuple[Key, Path]] = dataclasses.field(default_factory=set)
    excluded: Sequence[object] = ()
    may_start_afresh: bool = False


class _CallbackInfo(Record):
    """A callback of the user's."""

    tracked = Field[_Tracked | None](None)


def begin(callbacks: Sequence[keras.callbacks.Callback], excluded: Sequence[object] = ()) -> None:
    """Notes the attributes after all `on_train_begin` hooks, which a restarted script runs too.

    Args:
        callbacks: The callbacks of the `fit`.
        excluded: Objects that are not saved although a callback's function refers to them.
    """
    for callback in filter(_is_tracked, callbacks):
        tracked = _tracked(callback)
        tracked.excluded = excluded
        if tracked.initial is not None:
            continue
        tracked.initial = {
            key: {
                path: (part.checksum, part.value if part.checksum is None else None)
                for path, part in parts.items()
            }
            for key, parts in parts_of(callback, callbacks, excluded).items()
        }


def end(callbacks: Sequence[keras.callbacks.Callback]) -> None:
    """Forgets what `begin` has noted."""
    for callback in callbacks:
        _CallbackInfo.tracked.pop(callback, None)


def exclude(callbacks: Iterable[keras.callbacks.Callback]) -> None:
    """Allows these callbacks to have attributes that cannot be saved, until `end` is called."""
    for callback in filter(_is_tracked, callbacks):
        _tracked(callback).may_start_afresh = True


def save(callbacks: Sequence[keras.callbacks.Callback]) -> bytes:
    """Returns the parts that have changed; empty if there are none.

    Raises:
        UnsupportedError: If one cannot be saved.
    """
    data, left_out = collect(callbacks)
    if left_out:
        name, _, attribute, kind = left_out[0]
        raise UnsupportedError(
            f"The callback {name} has changed an attribute or a variable during `fit` that a "
            f"checkpoint cannot hold. {_ADVICE} If the callback may start afresh, pass it in "
            "CheckpointAndResume(exclude=[...]).",
            attribute=attribute,
            type=kind,
        )
    return data


def collect(callbacks: Sequence[keras.callbacks.Callback]) -> tuple[bytes, list[LeftOut]]:
    """Returns the changed parts that can be saved, and describes the others."""
    states = []
    left_out: list[LeftOut] = []
    for callback in filter(_is_tracked, callbacks):
        tracked = _tracked(callback)
        for key, parts in parts_of(callback, callbacks, tracked.excluded).items():
            changes, others = _changes(callback, key, parts)
            states.append((key[0], changes))
            if not tracked.may_start_afresh:
                left_out += [
                    (type(callback).__name__, key[0], _name(callback, key, path), kind.__name__)
                    for path, kind in others.items()
                ]
    # Entries are matched by name and order, so an empty one counts only beside its namesakes.
    names = {name for name, changes in states if changes}
    states = [state for state in states if state[0] in names]
    return dumps(states, TENSOR_CODECS) if states else b"", left_out


def why_incomplete(
    callbacks: Sequence[keras.callbacks.Callback], left_out: Iterable[LeftOut]
) -> str:
    """Returns a message on an attribute that a joining worker's callbacks cannot receive.

    Returns "" if no entry of `left_out` belongs to one of `callbacks`.
    """
    tracked = map(_tracked, filter(_is_tracked, callbacks))
    names = {name for one in tracked for name, _ in one.initial or ()}
    for callback, name, attribute, kind in left_out:
        if name in names:
            return (
                f"The callback {callback} has changed `{attribute}` during `fit`, and "
                f"that {kind} cannot be sent. {_ADVICE} If the callback may start afresh, return "
                "an empty dictionary."
            )
    return ""


def restore(callbacks: Sequence[keras.callbacks.Callback], data: bytes) -> None:
    """Loads what `save` returned; callbacks and places are matched by name and order."""
    left = cast(list[tuple[str, dict[Path, object]]], loads(data, TENSOR_CODECS) if data else [])
    for callback in filter(_is_tracked, callbacks) if left else ():
        for key, parts in parts_of(callback, callbacks, _tracked(callback).excluded).items():
            names = [name for name, _ in left]
            if key[0] in names:
                _restore(callback, key, parts, left.pop(names.index(key[0]))[1])


def _is_tracked(callback: keras.callbacks.Callback) -> bool:
    if hasattr(callback, "get_state"):
        return False
    if not is_library_module(type(callback).__module__):
        return True
    with_functions = keras.callbacks.LambdaCallback | keras.callbacks.LearningRateScheduler
    # A helper that tfdist adds during `fit` has no model.
    return isinstance(callback, with_functions) and callback.model is not None


def _tracked(callback: keras.callbacks.Callback) -> _Tracked:
    tracked = _CallbackInfo.tracked.get_own(callback, None) or _Tracked()
    _CallbackInfo.tracked.put(callback, tracked)
    return tracked


def _changes(
    callback: keras.callbacks.Callback, key: Key, parts: Mapping[Path, Part]
) -> tuple[dict[Path, object], dict[Path, type]]:
    """Returns the states of the changed parts, and the types of those that cannot be saved."""
    tracked = _tracked(callback)
    # Either no hook has run since `on_train_begin`, or a new object, which is refused, leads here.
    if tracked.initial is None or key not in tracked.initial:
        return {}, {}
    initial = tracked.initial[key]
    changes = {}
    others = {}
    for path, part in parts.items():
        checksum, value = initial.get(path, (None, None))
        is_same = part.value is value if part.checksum is None else part.checksum == checksum
        if is_same and (key, path) not in tracked.changed:
            continue
        is_sampled = _is_place(callback, key)
        if _can_restore(path, part, initial) and (not is_sampled or can_be_saved(part.value)):
            tracked.changed.add((key, path))
            changes[path] = state_of(part.value)
        else:
            others[path] = type(part.value)
    return changes, others


def _is_place(callback: keras.callbacks.Callback, key: Key) -> bool:
    return key[0] != type(callback).__name__


def _can_restore(path: Path, part: Part, initial: _Initial) -> bool:
    """Returns whether a restarted script has an object or attribute to load a part into."""
    if part.checksum is None:
        return False
    if is_restored_in_place(part.value):
        return path in initial
    if path and path[:-1] in initial and takes_attributes(initial[path[:-1]][1]):
        return True
    is_mutable = isinstance(part.value, dict | list | set | collections.deque | np.ndarray)
    return path in initial and (part.replace is not None or is_mutable)


def _restore(
    callback: keras.callbacks.Callback,
    key: Key,
    parts: Mapping[Path, Part],
    changes: dict[Path, object],
) -> None:
    for path, state in changes.items():
        part = parts.get(path)
        parent = parts.get(path[:-1]) if path else None
        _tracked(callback).changed.add((key, path))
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
                attribute=_name(callback, key, path),
            )


def _name(callback: keras.callbacks.Callback, key: Key, path: Path) -> str:
    steps = (key[0], *path) if _is_place(callback, key) else path
    return ".".join(str(step) for step in steps if not isinstance(step, Unnamed))
