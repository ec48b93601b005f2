"""Serializes the values that ranks send each other as JSON and raw arrays.

Reading a value runs no code of the sender's choice.

```
4 bytes    the length of the JSON
JSON       None, booleans, floats, strings and small integers as they are;
           any other value as [tag, *parts]
the rest   the contents of arrays and bytes, in the order of the JSON
```
"""

import argparse
import collections
import datetime
import json
import pathlib
import re
import struct
import sys
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

import numpy as np

from tfdist.errors import CommunicationError, UnsupportedError

MAX_BYTES = 2**34
MAX_JSON_BYTES = 2**26
MAX_DEPTH = 100
_LENGTH = struct.Struct("!I")
_NUMPY_DTYPE = re.compile(r"[<>|][biufcSUmM][1-9]\d*(\[\w+\])?")
_ML_DTYPE = re.compile(r"bfloat16|float[468]_\w+|u?int[24]")
_FACTORIES = {repr(factory): factory for factory in (None, int, float, list, dict, set)}


class Codec(NamedTuple):
    """The serialization of values of exactly the type `kind`.

    `split` returns a value's serializable parts, and `build` takes them as arguments.
    """

    kind: type
    split: Callable[..., Iterable[object]]
    build: Callable[..., object]


def _split_defaultdict(value: collections.defaultdict[object, object]) -> tuple[object, ...]:
    name = repr(value.default_factory)
    # An unknown factory stays an object, so that `dumps` refuses it and names its type.
    factory = name if name in _FACTORIES else value.default_factory
    return (factory, *value.items())


_CODECS = {
    "list": Codec(list, iter, lambda *items: list(items)),
    "tuple": Codec(tuple, iter, lambda *items: items),
    "set": Codec(set, iter, lambda *items: set(items)),
    "frozenset": Codec(frozenset, iter, lambda *items: frozenset(items)),
    "dict": Codec(dict, dict.items, lambda *items: dict(items)),
    "OrderedDict": Codec(
        collections.OrderedDict,
        lambda value: value.items(),
        lambda *items: collections.OrderedDict(items),
    ),
    "Namespace": Codec(
        argparse.Namespace,
        lambda value: vars(value).items(),
        lambda *items: argparse.Namespace(**dict(items)),
    ),
    "Counter": Codec(
        collections.Counter, dict.items, lambda *items: collections.Counter(dict(items))
    ),
    "defaultdict": Codec(
        collections.defaultdict,
        _split_defaultdict,
        lambda name, *items: collections.defaultdict(_FACTORIES[name], items),
    ),
    "deque": Codec(
        collections.deque,
        lambda value: (value.maxlen, *value),
        lambda size, *items: collections.deque(items, size),
    ),
    # Large integers are hexadecimal, because Python limits the digits of decimal ones.
    "int": Codec(int, lambda value: [hex(value)], lambda text: int(text, 16)),
    "complex": Codec(complex, lambda value: (value.real, value.imag), complex),
    "bytearray": Codec(
        bytearray, lambda value: [bytes(value)], lambda data: bytearray(memoryview(data))
    ),
    "path": Codec(type(pathlib.Path()), lambda value: [str(value)], pathlib.Path),
    "datetime": Codec(
        datetime.datetime,
        # The offset alone would lose daylight saving time.
        lambda value: (value.isoformat(), value.tzinfo, value.fold),
        lambda text, zone, fold: datetime.datetime.fromisoformat(text).replace(
            tzinfo=zone, fold=fold
        ),
    ),
    "date": Codec(datetime.date, lambda value: (value.isoformat(),), datetime.date.fromisoformat),
    "timezone": Codec(datetime.timezone, lambda value: value.__getinitargs__(), datetime.timezone),
    "timedelta": Codec(
        datetime.timedelta,
        lambda value: (value.days, value.seconds, value.microseconds),
        datetime.timedelta,
    ),
}


def dumps(value: object, codecs: Mapping[str, Codec] | None = None) -> bytes:
    """Serializes a value; `codecs` add types, by tag.

    Raises `UnsupportedError` if the value is too large or contains an unknown type, which the error
    names.
    """
    by_type = {codec.kind: (tag, codec) for tag, codec in {**_CODECS, **(codecs or {})}.items()}
    buffers: list[bytes] = []

    def split(value: object) -> tuple[str, Iterable[object]]:
        kind = type(value)
        if kind in by_type:
            tag, codec = by_type[kind]
            return tag, codec.split(value)
        if type(value) is bytes:
            buffers.append(value)
            return "bytes", [len(value)]
        if isinstance(value, np.generic):
            return "scalar", [np.asarray(value)]
        if type(value) is np.ndarray:
            if value.dtype == object:
                return "objects", (value.shape, *value.flat)
            is_ml = _ML_DTYPE.fullmatch(value.dtype.name)
            if not is_ml and not _NUMPY_DTYPE.fullmatch(value.dtype.str):
                raise UnsupportedError(
                    "An array cannot be sent to another rank: use a plain dtype.",
                    dtype=str(value.dtype),
                )
            dtype_name = value.dtype.name if is_ml else value.dtype.str
            return "array", (value.shape, dtype_name, value.tobytes())
        has_attributes = bool(getattr(value, "__dict__", None))  # which would be lost
        if (
            isinstance(value, tuple)
            and not has_attributes
            and _find_named_tuple(kind.__module__, kind.__qualname__) is kind
        ):
            return "namedtuple", (kind.__module__, kind.__qualname__, *value)
        # Keras and TensorFlow wrap containers to track variables.
        if str(kind.__module__).startswith(("keras.", "tensorflow.")):
            for plain in (list, dict, tuple):
                if isinstance(value, plain):
                    return split(plain(value))
        raise UnsupportedError(
            "A value cannot be sent to another rank: use numbers, strings, bytes, arrays and "
            "Python's containers of them.",
            type=f"{kind.__module__}.{kind.__qualname__}",
        )

    def encode(value: object, depth: int) -> object:
        if (
            value is None
            or type(value) in (bool, float, str)
            or (type(value) is int and value.bit_length() < 64)
        ):
            return value
        if depth > MAX_DEPTH:
            raise UnsupportedError(
                "A value that contains itself or is nested too deeply cannot be sent.", depth=depth
            )
        tag, parts = split(value)
        return [tag, *[encode(part, depth + 1) for part in parts]]

    text = json.dumps(encode(value, 0), separators=(",", ":")).encode()
    size = _LENGTH.size + len(text) + sum(map(len, buffers))
    if len(text) > MAX_JSON_BYTES or size > MAX_BYTES:
        message = (
            f"A value sent to another rank is limited to {MAX_BYTES} bytes, {MAX_JSON_BYTES} of "
            "them outside of arrays."
        )
        raise UnsupportedError(message, size=size, outside_of_arrays=len(text))
    return b"".join([_LENGTH.pack(len(text)), text, *buffers])


def loads(data: bytes, codecs: Mapping[str, Codec] | None = None) -> object:
    """Deserializes a value, in memory proportional to the length of `data`.

    Raises `CommunicationError` if it is malformed.
    """
    offset = 0

    def take(length: int) -> bytes:
        nonlocal offset
        _require(0 <= length <= len(data) - offset, "it is truncated")
        offset += length
        return data[offset - length : offset]

    builders = {tag: codec.build for tag, codec in {**_CODECS, **(codecs or {})}.items()}
    builders |= {
        "bytes": take,
        "scalar": lambda array: array[()],
        "array": _array,
        "objects": _objects,
        "namedtuple": _named_tuple,
    }

    def decode(node: object, depth: int) -> object:
        if not isinstance(node, list):
            _require(not isinstance(node, dict), "a value has no tag")
            return node
        _require(depth <= MAX_DEPTH, "it is nested too deeply")
        return builders[node[0]](*[decode(part, depth + 1) for part in node[1:]])

    try:
        (length,) = _LENGTH.unpack(take(_LENGTH.size))
        _require(length <= MAX_JSON_BYTES and len(data) <= MAX_BYTES, "it is too large")
        value = decode(json.loads(take(length)), 0)
        _require(offset == len(data), "it has trailing bytes")
    except Exception as error:  # each constructor rejects wrong parts in its own way
        message = (
            "A message is malformed: all ranks must run the same script and release of tfdist."
        )
        raise CommunicationError(message, size=len(data), reason=str(error)[:200]) from error
    return value


def _require(condition: object, reason: str) -> None:
    if not condition:
        raise CommunicationError(reason)


def _array(shape: tuple[int, ...], name: str, data: bytes) -> np.ndarray:
    if _ML_DTYPE.fullmatch(name):
        import ml_dtypes  # a dependency of TensorFlow

        dtype = np.dtype(getattr(ml_dtypes, name))
    else:
        _require(_NUMPY_DTYPE.fullmatch(name), "a dtype is unknown")
        dtype = np.dtype(name)
    _require(type(data) is bytes, "an array has no data")
    return np.frombuffer(data, dtype).reshape(shape).copy()


def _objects(shape: tuple[int, ...], *items: object) -> np.ndarray:
    return np.fromiter(items, object, len(items)).reshape(shape)


def _find_named_tuple(module: str, name: str) -> type[tuple[object, ...]] | None:
    """Finds a named tuple class in the loaded modules, without importing or calling anything."""
    candidate: object = sys.modules.get(module)
    for part in name.split("."):
        candidate = getattr(candidate, "__dict__", {}).get(part)
    # Named tuples written in C have `n_fields`, and cannot be built by `tuple.__new__`.
    has_names = hasattr(candidate, "__match_args__") and not hasattr(candidate, "n_fields")
    if isinstance(candidate, type) and issubclass(candidate, tuple) and has_names:
        return candidate
    return None


def _named_tuple(module: str, name: str, *items: object) -> tuple[object, ...]:
    kind = _find_named_tuple(module, name)
    if kind is None or len(getattr(kind, "__match_args__", ())) != len(items):
        raise CommunicationError(f"this rank has no such named tuple: {module}.{name}")
    return tuple.__new__(kind, items)
