"""Saves the attributes that a user's callbacks change during `fit`.

Their parts are compared with what they were after `on_train_begin`, and saved if they differ.
"""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Mapping, Sequence
from typing import cast

import numpy as np

from tfdist._compat.keras_version import keras
from tfdist.attached import Field, NotCopied, Record
from tfdist.comm.serialization import dumps, loads
from tfdist.comm.tensor_codecs import TENSOR_CODECS
from tfdist.errors import CheckpointError, UnsupportedError
from tfdist.graph.user_code import is_library_module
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


@dataclasses.dataclass
class _Tracked(NotCopied):
    """The checksum of each part, or else the part itself, and the paths of those that changed."""

    initial: dict[Path, tuple[int | None, object]] | None = None
    changed: set[Path] = dataclasses.field(default_factory=set)


class _CallbackInfo(Record):
    """A callback of the user's."""

    tracked = Field[_Tracked | None](None)


def begin(callbacks: Sequence[keras.callbacks.Callback]) -> None:
    """Notes the attributes after all `on_train_begin` hooks, which a restarted script runs too."""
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


def save(callbacks: Sequence[keras.callbacks.Callback], *, is_strict: bool = True) -> bytes:
    """Returns the parts that have changed; empty if there are none.

    Raises:
        UnsupportedError: If one cannot be saved, unless `is_strict` is False.
    """
    states = [
        (type(callback).__name__, _changes(callback, callbacks, is_strict=is_strict))
        for callback in filter(_is_tracked, callbacks)
    ]
    return dumps(states, TENSOR_CODECS) if any(changes for _, changes in states) else b""


def restore(callbacks: Sequence[keras.callbacks.Callback], data: bytes) -> None:
    """Loads what `save` returned; callbacks are matched by class and order."""
    left = cast(list[tuple[str, dict[Path, object]]], loads(data, TENSOR_CODECS) if data else [])
    for callback in filter(_is_tracked, callbacks):
        names = [name for name, _ in left]
        if type(callback).__name__ in names:
            _, changes = left.pop(names.index(type(callback).__name__))
            _restore(callback, parts_of(callback, callbacks), changes)


def _is_tracked(callback: keras.callbacks.Callback) -> bool:
    return not hasattr(callback, "get_state") and not is_library_module(type(callback).__module__)


def _tracked(callback: keras.callbacks.Callback) -> _Tracked:
    tracked = _CallbackInfo.tracked.get_own(callback, None) or _Tracked()
    _CallbackInfo.tracked.put(callback, tracked)
    return tracked


def _changes(
    callback: keras.callbacks.Callback,
    callbacks: Sequence[keras.callbacks.Callback],
    *,
    is_strict: bool,
) -> dict[Path, object]:
    tracked = _tracked(callback)
    if tracked.initial is None:  # no hook has run since `on_train_begin`
        return {}
    changes = {}
    for path, part in parts_of(callback, callbacks).items():
        checksum, value = tracked.initial.get(path, (None, None))
        is_same = part.value is value if part.checksum is None else part.checksum == checksum
        if is_same and path not in tracked.changed:
            continue
        if _can_restore(path, part, tracked.initial):
            tracked.changed.add(path)
            changes[path] = state_of(part.value)
        elif is_strict:
            raise UnsupportedError(
                f"The callback {type(callback).__name__} has changed an attribute during `fit` "
                "that a checkpoint cannot hold. Keep its contents in lists or arrays, or define "
                "`get_state()`, which returns a dictionary of plain values, and "
                "`set_state(state)`. If the callback may start afresh, pass it in "
                "CheckpointAndResume(exclude=[...]).",
                attribute=_name(path),
                type=type(part.value).__name__,
            )
    return changes


def _can_restore(path: Path, part: Part, initial: Mapping[Path, tuple[int | None, object]]) -> bool:
    """Returns whether a restarted script has a place for a part."""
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
