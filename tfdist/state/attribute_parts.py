"""Divides what a callback holds into parts, each of which is compared and saved whole.

```
plain values, and containers of them      a part that can be saved
variables, random generators              the same, but restored in place
other containers, objects of the script   divided further
anything else, such as a file             a part that cannot be saved
```

A callback holds its attributes, and the `places` that its functions reach. Functions often refer to
data that is no state, so of large values in places only a sample is compared.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import functools
import itertools
import math
import random
import types
import zlib
from collections.abc import Iterable, Iterator
from typing import cast, NamedTuple, TypeAlias

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.models.metrics import metric_variables
from tfdist._compat.variables import all_copies, is_optimizer, is_variable, optimizers_of, unwrap
from tfdist.comm.serialization import dumps
from tfdist.comm.tensor_codecs import TENSOR_CODECS
from tfdist.errors import UnsupportedError
from tfdist.graph.user_code import is_keras_module
from tfdist.state.checksums import checksum as checksum_of_variables
from tfdist.state.checksums import checksums_of_values
from tfdist.state.outside.derive import OutsideState, variables_held_by
from tfdist.state.outside.paths import ATOMS, is_script_code
from tfdist.state.places import places_of, Replace, UNASSIGNED
from tfdist.state.training_state import training_variables

Path: TypeAlias = tuple[object, ...]
Key: TypeAlias = tuple[str, int]
"""The name of a callback's class or of a place, and how many before it have that name."""
_CONTAINERS = (dict, list, tuple, collections.deque)
_MAX_DEPTH = 32
# A sample has this many items of a container. They share that number for their own items.
_SAMPLE_ITEMS = 1024
_MIN_SAMPLE_ITEMS = 16
_ELEMENTS_PER_ITEM = 64  # of arrays and strings, which are faster to read
_STRIDE = 2654435761  # a prime, so that a sample of an array meets all its columns
# What Keras's callbacks assign in their hooks, but for counters and best values.
_OF_KERAS = {
    "BaseLogger": "seen totals",
    "Callback": "_model model params validation_data",
    "CSVLogger": "append_header csv_file keys writer",
    "EarlyStopping": "best_weights min_delta monitor_op",  # the weights are saved apart
    "History": "epoch history",
    "ModelCheckpoint": "_current_epoch _write_filepath",
    "MonitorCallback": "min_delta monitor_op",
    "OrbaxCheckpoint": "checkpointer",
    "ProgbarLogger": "_called_in_fit _predict_step _test_step _train_step progbar seen target",
    "ReduceLROnPlateau": "monitor_op",
    "TensorBoard": (
        "_batch_start_time _batch_trace_context _called_in_fit _epoch_start_time _is_tracing "
        "_prev_summary_state _profiler_started _should_write_train_graph _writers"
    ),
}


class Unnamed(NamedTuple):
    """The last step of a path to contents that cannot be saved.

    It holds a checksum of the contents, so the path changes when the contents do.
    """

    checksum: object


class Part(NamedTuple):
    """A value that is compared as a whole.

    Attributes:
        checksum: The checksum of the value; None if the value cannot be saved.
        replace: A function that replaces the value in its container; None within a tuple.
    """

    value: object
    checksum: int | None
    replace: Replace


def parts_of(
    callback: keras.callbacks.Callback,
    others: Iterable[keras.callbacks.Callback],
    excluded: Iterable[object],
) -> dict[Key, dict[Path, Part]]:
    """Returns the parts of the callback's attributes, and then those of each place.

    The callback itself, or the value of a place, has the empty path. It leaves out the model's
    state and the other callbacks of the `fit`, which are saved anyway. Of places, it also leaves
    out the state that the training step uses, and the `excluded` objects.
    """
    model = callback.model
    saved = (*model._flatten_layers(), *optimizers_of(model), *training_variables(model), *others)
    visited = set(map(id, saved)) - {id(callback)}
    own = dict(_parts((), callback, None, visited, None))
    holders = (*OutsideState.of_steps(model).holders.values(), *metric_variables(model), *excluded)
    for holder in holders:
        visited.update(map(id, (holder, *variables_held_by(holder))))

    result = {(type(callback).__name__, 0): own}
    counts = collections.Counter(name for name, _ in result)
    identities = set()
    pending = collections.deque(own.values())
    while pending:
        part = pending.popleft()
        if part.checksum is not None or _is_dataset(part.value):
            continue
        for place in places_of(type(part.value) if takes_attributes(part.value) else part.value):
            if place.identity not in identities:
                identities.add(place.identity)
                parts = dict(_parts((), place.value, place.replace, visited, _SAMPLE_ITEMS))
                result[place.name, counts[place.name]] = parts
                counts[place.name] += 1
                pending.extend(parts.values())
    return result


def _is_dataset(value: object) -> bool:
    """Returns whether a value is an object like a `PyDataset` or a dataset of PyTorch."""
    return takes_attributes(value) and hasattr(type(value), "__getitem__")


def takes_attributes(value: object) -> bool:
    """Returns whether a value is an object whose attributes are divided further."""
    if isinstance(value, type | types.FunctionType | types.ModuleType | keras.layers.Layer):
        return False
    is_known = isinstance(value, types.SimpleNamespace | keras.callbacks.Callback)
    return is_known or is_script_code(type(value).__module__)


def _parts(
    path: Path, value: object, replace: Replace, visited: set[int], limit: int | None
) -> Iterator[tuple[Path, Part]]:
    """Yields the parts of a value. `limit` is the size of a sample; None compares everything."""
    if id(unwrap(value) if is_variable(value) else value) in visited:
        return
    if limit and isinstance(value, types.ModuleType):  # a hook may import one
        return
    checksum = _checksum_of_state(value, limit)
    if checksum is not None or len(path) > _MAX_DEPTH:
        yield path, Part(value, checksum, replace)
        return
    if value is not UNASSIGNED:
        visited.add(id(value))
    if not isinstance(value, _CONTAINERS):
        yield path, Part(value, None, replace)
    if type(value).__module__.partition(".")[0] == "pandas" and hasattr(value, "to_numpy"):
        # A table cannot be saved either, and callbacks often append to one.
        shape = getattr(value, "shape", ())
        rows = value.take(_indices(shape[0], limit)) if limit and shape else value
        yield (*path, Unnamed((shape, _checksum(rows.to_numpy(), 0)))), Part(value, None, None)
    if limit and _is_dataset(value):
        return
    if limit and isinstance(value, _CONTAINERS):
        if len(value) > _SAMPLE_ITEMS:
            yield (*path, Unnamed(len(value))), Part(value, None, None)
            return
        limit = _limit_of_items(len(value), limit)
    for key, child, put in _children(value):
        if _checksum(key, 0) is None:  # a restart could not find it, so it must not change
            contents = _sampled_checksum(child, 0, limit) if limit else _checksum(child, 0)
            yield (*path, Unnamed((id(key), contents))), Part(key, None, None)
        else:
            yield from _parts((*path, key), child, put, visited, limit)


def _children(value: object) -> Iterator[tuple[object, object, Replace]]:
    holders = keras.layers.Layer | keras.metrics.Metric | tf.Module | tf.random.Generator
    if isinstance(value, holders) or is_optimizer(value):
        value = tuple(variables_held_by(value))
    if isinstance(value, _CONTAINERS):
        put = getattr(value, "__setitem__", None)
        for key, item in list(value.items() if isinstance(value, dict) else enumerate(value)):
            yield key, item, put and functools.partial(put, key)
    elif takes_attributes(value):
        for name in _attribute_names(value):
            yield name, getattr(value, name), functools.partial(object.__setattr__, value, name)


def _attribute_names(value: object) -> list[str]:
    names = list(getattr(value, "__dict__", ()))
    skipped = set()
    for cls in type(value).__mro__:
        members = vars(cls).items()
        names += [name for name, one in members if isinstance(one, types.MemberDescriptorType)]
        if is_keras_module(cls.__module__):
            skipped.update(_OF_KERAS.get(cls.__name__, "").split())
    return [
        name
        for name in names
        if name not in skipped and not name.startswith(("tfdist_", "__")) and hasattr(value, name)
    ]


def is_restored_in_place(value: object) -> bool:
    """Returns whether a value is a variable or a random generator, which a restart must have."""
    generators = random.Random | np.random.Generator | np.random.RandomState
    return is_variable(value) or isinstance(value, generators)


def state_of(value: object) -> object:
    """Returns what is saved of a value."""
    if is_variable(value):
        return np.asarray(unwrap(value).numpy())
    if isinstance(value, np.random.Generator):
        return value.bit_generator.state
    if isinstance(value, np.random.RandomState):
        return value.get_state(legacy=False)
    return value.getstate() if type(value) is random.Random else value


def restore_in_place(value: object, state: object) -> bool:
    """Loads `state` into the existing object `value`, which the script may also refer to.

    Returns False if that is impossible, and the caller must replace the object.
    """
    if is_variable(value):
        unwrap(value).assign(state)
    elif isinstance(value, np.random.Generator):
        value.bit_generator.state = cast(dict[str, object], state)
    elif isinstance(value, np.random.RandomState):
        value.set_state(cast(dict[str, object], state))
    elif isinstance(value, random.Random):
        value.setstate(cast(tuple[object, ...], state))
    elif type(value) is not type(state):
        return False
    elif isinstance(value, dict | set):
        value.clear()
        value.update(cast(dict[object, object], state))
    elif isinstance(value, list | collections.deque):
        value.clear()
        value.extend(cast(list[object], state))
    else:
        return isinstance(value, np.ndarray) and _copy_into(value, cast(np.ndarray, state))
    return True


def _copy_into(array: np.ndarray, saved: np.ndarray) -> bool:
    fits = (array.shape, array.dtype) == (saved.shape, saved.dtype) and array.flags.writeable
    if fits:
        array[...] = saved
    return fits


def can_be_saved(value: object) -> bool:
    """Returns whether all of a value can be saved, and not only a sample of it."""
    return _checksum_of_state(value, None) is not None


def _checksum_of_state(value: object, limit: int | None) -> int | None:
    if limit and is_variable(value) and unwrap(value).dtype != tf.string:
        # This neither copies a variable nor gathers its shards.
        return checksum_of_variables(all_copies(unwrap(value))[-1:], limit * _ELEMENTS_PER_ITEM)
    if limit and not is_restored_in_place(value):
        return _sampled_checksum(value, 0, limit)
    return _checksum(state_of(value), 0)


def _sampled_checksum(value: object, depth: int, limit: int) -> int | None:
    """Returns a checksum of a value's size and of about `limit` items, spread over all of it."""
    if type(value) is np.ndarray or (isinstance(value, tf.Tensor) and hasattr(value, "numpy")):
        shape = tuple(value.shape)
        indices = _indices(math.prod(shape), limit * _ELEMENTS_PER_ITEM)
        if isinstance(value, tf.Tensor):
            sample = tf.gather(tf.reshape(value, [-1]), indices).numpy()
        else:
            sample = value.flat[indices]
        if sample.dtype != object:
            return hash((shape, zlib.crc32(sample.tobytes())))
        value = (shape, sample.tolist())
    if isinstance(value, str | bytes):
        return hash((len(value), value[:: len(value) // (limit * _ELEMENTS_PER_ITEM) + 1]))
    if isinstance(value, argparse.Namespace):
        value = vars(value)
    if not isinstance(value, (*_CONTAINERS, set, frozenset)) or depth > _MAX_DEPTH:
        return _checksum(value, depth)
    items = value.items() if isinstance(value, dict) else value
    checksums: list[int | None] = [len(value)]
    for item in list(itertools.islice(items, 0, None, len(value) // limit + 1)):
        checksums.append(_sampled_checksum(item, depth + 1, _limit_of_items(len(value), limit)))
        if checksums[-1] is None:
            return None
    return hash(tuple(checksums))


def _limit_of_items(count: int, limit: int) -> int:
    return max(limit // max(count, 1), _MIN_SAMPLE_ITEMS)


def _indices(size: int, limit: int) -> np.ndarray:
    return np.arange(min(size, limit), dtype=np.int64) * _STRIDE % max(size, 1)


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
