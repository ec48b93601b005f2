"""Divides the attributes of a callback into parts, each of which is compared and saved whole.

```
plain values, and containers of them      a part that can be saved
variables, random generators              the same, but restored in place
other containers, objects of the script   divided further
anything else, such as a file             a part that cannot be saved
```
"""

from __future__ import annotations

import collections
import contextlib
import functools
import random
import types
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import cast, NamedTuple, TypeAlias

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import is_optimizer, is_variable, optimizers_of, unwrap
from tfdist.comm.serialization import dumps
from tfdist.comm.tensor_codecs import TENSOR_CODECS
from tfdist.errors import UnsupportedError
from tfdist.graph.user_code import is_keras_module
from tfdist.state.checksums import checksums_of_values
from tfdist.state.outside.derive import variables_held_by
from tfdist.state.outside.paths import ATOMS, is_script_code
from tfdist.state.training_state import training_variables

Path: TypeAlias = tuple[object, ...]
_Replace: TypeAlias = Callable[[object], None] | None
_CONTAINERS = (dict, list, tuple, collections.deque)
_MAX_DEPTH = 32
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
    replace: _Replace


def parts_of(
    callback: keras.callbacks.Callback, others: Iterable[keras.callbacks.Callback]
) -> dict[Path, Part]:
    """Returns the parts by their names and keys; the callback itself has the empty path.

    It leaves out the model's state and the other callbacks of the `fit`, which are saved anyway.
    """
    model = callback.model
    saved = (*model._flatten_layers(), *optimizers_of(model), *training_variables(model), *others)
    return dict(_parts((), callback, None, set(map(id, saved)) - {id(callback)}))


def takes_attributes(value: object) -> bool:
    """Returns whether a value is an object whose attributes are divided further."""
    if isinstance(value, type | types.FunctionType | types.ModuleType | keras.layers.Layer):
        return False
    is_known = isinstance(value, types.SimpleNamespace | keras.callbacks.Callback)
    return is_known or is_script_code(type(value).__module__)


def _parts(
    path: Path, value: object, replace: _Replace, visited: set[int]
) -> Iterator[tuple[Path, Part]]:
    if id(unwrap(value) if is_variable(value) else value) in visited:
        return
    checksum = checksum_of(state_of(value))
    if checksum is not None or len(path) > _MAX_DEPTH:
        yield path, Part(value, checksum, replace)
        return
    visited.add(id(value))
    if not isinstance(value, _CONTAINERS):
        yield path, Part(value, None, replace)
    if type(value).__module__.partition(".")[0] == "pandas" and hasattr(value, "to_numpy"):
        # A table cannot be saved either, and callbacks often append to one.
        contents = checksum_of(value.to_numpy())
        yield (*path, Unnamed(contents)), Part(value, None, None)
    for key, child, put in _children(value):
        if checksum_of(key) is None:  # a restart could not find it, so it must not change
            yield (*path, Unnamed((id(key), checksum_of(child)))), Part(key, None, None)
        else:
            yield from _parts((*path, key), child, put, visited)


def _children(value: object) -> Iterator[tuple[object, object, _Replace]]:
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


def checksum_of(value: object, depth: int = 0) -> int | None:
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
            checksums.append(checksum_of(item, depth + 1))
            if checksums[-1] is None:
                return None
        return hash(tuple(checksums))
    with contextlib.suppress(UnsupportedError):
        return zlib.crc32(dumps(value, TENSOR_CODECS))
    return None
