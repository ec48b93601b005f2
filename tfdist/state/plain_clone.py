"""Finds the weights that a pipeline trained up to 1.0.0, to migrate its checkpoints.

Those releases trained a "plain clone" of the model: a copy that forgets what was frozen or unfrozen
inside a layer. The script's later changes to `trainable` did apply to that copy.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple, Protocol

from tfdist._compat.behavior import keras_behavior
from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.models.layers import freezable_classes, freezable_variables
from tfdist._compat.patches import Patch, patch
from tfdist._compat.variables import saved_variables


class _Freezable(Protocol):
    """A layer, or a variable of Keras 3."""

    _trainable: bool


class PlainClone(NamedTuple):
    """The ids of a plain clone's variables, and of its trainable ones, in Keras's order."""

    variables: list[int]
    trainable: list[int]


class _Record(NamedTuple):
    """The ids of a plain clone's variables, and its replaced `trainable` flags by id."""

    variables: set[int]
    flags: dict[int, bool]


_records: weakref.WeakKeyDictionary[keras.Model, _Record] = weakref.WeakKeyDictionary()


@contextlib.contextmanager
def recording_trainable(clone: keras.Model) -> Iterator[None]:
    """Remembers the `trainable` flags of a plain clone that the block changes."""
    variables = saved_variables(clone)
    before = _flags(clone)
    yield
    changed = dict(before.items() - _flags(clone).items())
    if changed:
        _records[clone] = _Record(set(map(id, variables)), changed)
        patch_trainable()


def plain_clone_of(pipeline: keras.Model) -> PlainClone | None:
    """Returns the variables of a pipeline's plain clone.

    Returns None if the clone had the same trainable variables, or other variables altogether, as
    before LoRA was added.
    """
    clone = next((layer for layer in pipeline.layers if layer in _records), None)
    if clone is None or _records[clone].variables != set(map(id, saved_variables(pipeline))):
        return None
    flags = _flags(clone)
    try:
        _set_flags(clone, flags | _records[clone].flags)
        plain = _variables(pipeline)
    finally:
        _set_flags(clone, flags)
    return None if plain == _variables(pipeline) else plain


@patch(
    "Setting `trainable` to the value that it has leaves no trace, but did change what a "
    "pipeline trained up to 1.0.0.",
    targets={
        "keras.layers.Layer": ["__setattr__", "_set_trainable_state"],
        "keras.Variable": ["__setattr__"],
    },
)
def patch_trainable(patch: Patch) -> None:
    """Applies a script's assignments to the recorded flags too."""

    def set_trainable_state(model: keras.layers.Layer, state: object) -> None:
        kept = {
            clone: record._replace(flags=dict(record.flags)) for clone, record in _records.items()
        }
        restore(model, state)
        _records.update(kept)

    if not KERAS_3:  # its `fit` sets the flags that the model was compiled with
        restore = keras.layers.Layer._set_trainable_state
        patch.set(keras.layers.Layer, "_set_trainable_state", set_trainable_state)
    for owner in freezable_classes():
        patch.set(owner, "__setattr__", _recording(owner.__setattr__))


def _recording(original: Callable[..., None]) -> Callable[..., None]:
    def set_attribute(target: _Freezable, name: str, value: object) -> None:
        # Keras 3 assigns to each sublayer in turn, so only a target with a recorded flag can act
        # differently in a plain clone.
        recorded = []
        if name == "trainable":
            for record in _records.values():
                if not keras_behavior().propagates_only_changes or id(target) in record.flags:
                    recorded.append(record.flags)
        changes = [(flags, _after_assignment(flags, target, bool(value))) for flags in recorded]
        original(target, name, value)
        for flags, plain in changes:
            flags.update(plain)
            for key, _ in plain.items() & _flags(target).items():
                del flags[key]

    return set_attribute


def _after_assignment(
    flags: Mapping[int, bool], target: _Freezable, value: bool
) -> dict[int, bool]:
    """Returns the plain clone's flags within `target` once its `trainable` is set.

    Keras 3 passes on only a value that changes.
    """
    updated = {key: flags.get(key, flag) for key, flag in _flags(target).items()}
    if not keras_behavior().propagates_only_changes or not isinstance(target, keras.layers.Layer):
        return dict.fromkeys(updated, value)
    if updated[id(target)] != value:
        updated[id(target)] = value
        for child in (*target._trainable_variables, *target._layers):
            updated |= _after_assignment(flags, child, value)
    return updated


def _variables(model: keras.Model) -> PlainClone:
    return PlainClone(
        list(map(id, saved_variables(model))), list(map(id, model.trainable_variables))
    )


def _freezable(target: _Freezable) -> list[_Freezable]:
    if not isinstance(target, keras.layers.Layer):
        return [target]
    return [*target._flatten_layers(), *freezable_variables(target)]


def _flags(target: _Freezable) -> dict[int, bool]:
    # Unset before `__init__`.
    return {id(part): getattr(part, "_trainable", True) for part in _freezable(target)}


def _set_flags(model: keras.Model, flags: Mapping[int, bool]) -> None:
    for part in _freezable(model):
        part._trainable = flags[id(part)]
