"""Saves the attributes that a user's callbacks change during `fit`.

An attribute consists of parts, which are compared with what they were after `on_train_begin`:

```
plain values, and containers of them      saved if they differ
variables, random generators              saved if they differ, and restored in place
other containers, objects of the script   divided further
anything else, such as a file             cannot be saved, so it must stay the same object
```
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import random
import types
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from typing import cast, NamedTuple, TypeAlias

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import is_optimizer, is_variable, optimizers_of, unwrap
from tfdist.attached import Field, NotCopied, Record
from tfdist.comm.serialization import dumps, loads
from tfdist.comm.tensor_codecs import TENSOR_CODECS
from tfdist.errors import CheckpointError, UnsupportedError
from tfdist.graph.user_code import is_keras_module, is_library_module
from tfdist.state.checksums import checksums_of_values
from tfdist.state.outside.derive import variables_held_by
from tfdist.state.outside.paths import ATOMS, is_script_code
from tfdist.state.training_state import training_variables

_Path: TypeAlias = tuple[object, ...]
_CONTAINERS = (dict, list, tuple, collections.deque)
_MAX_DEPTH = 32
_OF_ALL_CALLBACKS = frozenset({"model", "_model", "params", "validation_data"})
# What Keras's callbacks assign in their hooks. `callback_states` saves the part that is state.
_OF_BUILT_IN = frozenset(
    """
    _batch_start_time _batch_trace_context _batches_seen_since_last_saving _called_in_fit
    _current_epoch _ema_weights_in_model _epoch_start_time _global_test_batch _global_train_batch
    _is_tracing _last_batch_seen _prev_summary_state _previous_epoch_iterations _profiler_started
    _should_trace _total_batches_seen _train_accumulated_time _write_filepath _writers
    append_header best_weights checkpointer csv_file epochs_since_last_save keys min_delta
    monitor_op progbar seen target writer
    """.split()
)


class _Part(NamedTuple):
    """A value that is compared as a whole.

    Attributes:
        checksum: None if it cannot be saved.
        replace: Puts another value in its place; None within a tuple.
    """

    value: object
    checksum: int | None
    replace: Callable[[object], None] | None


@dataclasses.dataclass
class _Tracked(NotCopied):
    """The checksum of each part, or else the part itself, and the paths of those that changed."""

    initial: dict[_Path, tuple[int | None, object]] | None = None
    changed: set[_Path] = dataclasses.field(default_factory=set)


class _CallbackInfo(Record):
    """A callback of the user's."""

    tracked = Field[_Tracked | None](None)


def begin(callbacks: Iterable[keras.callbacks.Callback]) -> None:
    """Notes the attributes after all `on_train_begin` hooks, which a restarted script runs too."""
    for callback in filter(_is_tracked, callbacks):
        if _tracked(callback).initial is not None:
            continue
        _tracked(callback).initial = {
            path: (part.checksum, part.value if part.checksum is None else None)
            for path, part in _parts_of(callback).items()
        }


def end(callbacks: Iterable[keras.callbacks.Callback]) -> None:
    """Forgets what `begin` has noted."""
    for callback in callbacks:
        _CallbackInfo.tracked.pop(callback, None)


def save(callbacks: Iterable[keras.callbacks.Callback], *, is_strict: bool = True) -> bytes:
    """Returns the parts that have changed; empty if there are none.

    Raises:
        UnsupportedError: If one cannot be saved, unless `is_strict` is False.
    """
    states = [
        (type(callback).__name__, _changes(callback, is_strict=is_strict))
        for callback in filter(_is_tracked, callbacks)
    ]
    return dumps(states, TENSOR_CODECS) if any(changes for _, changes in states) else b""


def restore(callbacks: Iterable[keras.callbacks.Callback], data: bytes) -> None:
    """Loads what `save` returned; callbacks are matched by class and order."""
    left = cast(list[tuple[str, dict[_Path, object]]], loads(data, TENSOR_CODECS) if data else [])
    for callback in filter(_is_tracked, callbacks):
        names = [name for name, _ in left]
        if type(callback).__name__ in names:
            _, changes = left.pop(names.index(type(callback).__name__))
            _restore(callback, changes)


def _is_tracked(callback: keras.callbacks.Callback) -> bool:
    return not hasattr(callback, "get_state") and not is_library_module(type(callback).__module__)


def _tracked(callback: keras.callbacks.Callback) -> _Tracked:
    tracked = _CallbackInfo.tracked.get_own(callback, None) or _Tracked()
    _CallbackInfo.tracked.put(callback, tracked)
    return tracked


def _changes(callback: keras.callbacks.Callback, *, is_strict: bool) -> dict[_Path, object]:
    tracked = _tracked(callback)
    if tracked.initial is None:  # no hook has run since `on_train_begin`
        return {}
    changes = {}
    for path, part in _parts_of(callback).items():
        checksum, value = tracked.initial.get(path, (None, None))
        is_same = part.value is value if part.checksum is None else part.checksum == checksum
        if is_same and path not in tracked.changed:
            continue
        if _can_restore(path, part, tracked.initial.keys()):
            tracked.changed.add(path)
            changes[path] = _state_of(part.value)
        elif is_strict:
            raise UnsupportedError(
                f"The callback {type(callback).__name__} has changed an attribute during `fit` "
                "that a checkpoint cannot hold. Create that object before the first epoch, or "
                "define `get_state()`, which returns a dictionary of plain values, and "
                "`set_state(state)`. If the callback may start afresh, pass it in "
                "CheckpointAndResume(exclude=[...]).",
                attribute=_name(path),
                type=type(part.value).__name__,
            )
    return changes


def _can_restore(path: _Path, part: _Part, initial: Set[_Path]) -> bool:
    """Returns whether a restarted script has a place for a part."""
    if part.checksum is None:
        return False
    if _is_restored_in_place(part.value):
        return path in initial
    is_mutable = isinstance(part.value, dict | list | set | collections.deque | np.ndarray)
    return (part.replace is not None or is_mutable) and (len(path) == 1 or path in initial)


def _restore(callback: keras.callbacks.Callback, changes: dict[_Path, object]) -> None:
    parts = _parts_of(callback)
    for path, state in changes.items():
        part = parts.get(path)
        _tracked(callback).changed.add(path)
        if part is not None and _restore_in_place(part.value, state):
            continue
        if len(path) == 1:
            vars(callback)[path[0]] = state
        elif part is not None and part.replace is not None:
            part.replace(state)
        else:
            raise CheckpointError(
                f"The checkpoint holds state for which the callback {type(callback).__name__} has "
                "no place any more. Undo the change, or pass the callback in "
                "CheckpointAndResume(exclude=[...]).",
                attribute=_name(path),
            )


def _parts_of(callback: keras.callbacks.Callback) -> dict[_Path, _Part]:
    model = callback.model
    # A checkpoint holds the model's variables anyway.
    of_model = (*model._flatten_layers(), *optimizers_of(model), *training_variables(model))
    visited = {id(callback), *map(id, of_model)}
    bases = set(type(callback).__mro__) - set(keras.callbacks.Callback.__mro__)
    has_built_in_base = any(is_keras_module(base.__module__) for base in bases)
    skipped = _OF_ALL_CALLBACKS | (_OF_BUILT_IN if has_built_in_base else set())
    attributes = vars(callback)
    return {
        path: part
        for name, value in list(attributes.items())
        if name not in skipped and not name.startswith("tfdist_")
        for path, part in _parts((name,), value, _setter(attributes, name), visited)
    }


def _parts(
    path: _Path, value: object, replace: Callable[[object], None] | None, visited: set[int]
) -> Iterator[tuple[_Path, _Part]]:
    if id(unwrap(value) if is_variable(value) else value) in visited:
        return
    checksum = _checksum(_state_of(value), 0)
    if checksum is not None or len(path) > _MAX_DEPTH:
        yield path, _Part(value, checksum, replace)
        return
    visited.add(id(value))
    if not isinstance(value, _CONTAINERS):
        yield path, _Part(value, None, replace)
    inner = _inside(value)
    for key, child in list(inner.items() if isinstance(inner, dict) else enumerate(inner)):
        if _checksum(key, 0) is None:
            key = repr(type(key))  # such an item cannot be found again, so it must not change
            yield (*path, key, id(child)), _Part(child, None, None)
        else:
            yield from _parts((*path, key), child, _setter(inner, key), visited)


def _inside(value: object) -> dict[object, object] | Sequence[object]:
    if isinstance(value, _CONTAINERS):
        return value
    holders = keras.layers.Layer | keras.metrics.Metric | tf.Module | tf.random.Generator
    if isinstance(value, holders) or is_optimizer(value):
        return tuple(variables_held_by(value))
    is_code = isinstance(value, type | types.FunctionType | types.ModuleType)
    is_record = isinstance(value, types.SimpleNamespace) or is_script_code(type(value).__module__)
    if is_record and not is_code and not isinstance(value, keras.callbacks.Callback):
        return cast(dict[object, object], getattr(value, "__dict__", {}))
    return ()


def _setter(container: object, key: object) -> Callable[[object], None] | None:
    put = getattr(container, "__setitem__", None)
    return None if put is None else lambda value: put(key, value)


def _is_restored_in_place(value: object) -> bool:
    generators = random.Random | np.random.Generator | np.random.RandomState
    return is_variable(value) or isinstance(value, generators)


def _state_of(value: object) -> object:
    if is_variable(value):
        return np.asarray(unwrap(value).numpy())
    if isinstance(value, np.random.Generator):
        return value.bit_generator.state
    if isinstance(value, np.random.RandomState):
        return value.get_state()
    return value.getstate() if type(value) is random.Random else value


def _restore_in_place(value: object, state: object) -> bool:
    """Restores what the script may share with the callback; False if it must be replaced."""
    if is_variable(value):
        unwrap(value).assign(state)
    elif isinstance(value, np.random.Generator):
        value.bit_generator.state = state
    elif isinstance(value, np.random.RandomState):
        value.set_state(state)
    elif isinstance(value, random.Random):
        value.setstate(cast(tuple[object, ...], state))
    elif type(value) is not type(state):
        return False
    elif isinstance(value, dict | set):
        value.clear()
        value.update(state)
    elif isinstance(value, list | collections.deque):
        value.clear()
        value.extend(state)
    else:
        return isinstance(value, np.ndarray) and _copy_into(value, cast(np.ndarray, state))
    return True


def _copy_into(array: np.ndarray, saved: np.ndarray) -> bool:
    fits = (array.shape, array.dtype) == (saved.shape, saved.dtype) and array.flags.writeable
    if fits:
        array[...] = saved
    return fits


def _checksum(value: object, depth: int) -> int | None:
    """Returns the checksum of a value that can be serialized, without copying its arrays."""
    if type(value) in ATOMS:
        return zlib.crc32(repr(value).encode(errors="replace"))
    if type(value) is np.ndarray and value.dtype.kind in "biuf":
        return hash((value.shape, *checksums_of_values([value])))
    if is_variable(value) or depth > _MAX_DEPTH:
        return None
    if isinstance(value, _CONTAINERS):
        items = list(value.items() if isinstance(value, dict) else value)
        if ATOMS.issuperset(map(type, items)):
            return zlib.crc32(repr(items).encode(errors="replace"))
        checksums = []
        for item in items:
            checksums.append(_checksum(item, depth + 1))
            if checksums[-1] is None:
                return None
        return hash(tuple(checksums))
    with contextlib.suppress(UnsupportedError):
        return zlib.crc32(dumps(value, TENSOR_CODECS))
    return None


def _name(path: _Path) -> str:
    return ".".join(map(str, path))
