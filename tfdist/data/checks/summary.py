"""A cheap summary of training data, by which a resumed run notices that its data has changed.

Each array, or list of file names, is reduced to one number per sample, and these numbers to a few
sums. Unlike hashes, sums can be compared with a tolerance, which is needed because processors round
differently. Some of the sums ignore the order of the samples, so that new values can be told from a
new order.
"""

from __future__ import annotations

import contextlib
import heapq
import math
import os
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence, Sized
from typing import NotRequired, TypedDict

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import is_torch_loader
from tfdist._compat.inputs import count_batches, py_dataset_class
from tfdist.data.analysis.chain import kind_of, operations, sources
from tfdist.data.analysis.dataset_info import DatasetInfo
from tfdist.data.analysis.resources import original_of
from tfdist.data.randomness.iteration_count import shuffles_of

_MAX_ELEMENTS = 2**22  # the most elements that are read of an array in memory
_MAX_STRINGS = 2**18
_MAX_ROWS_ON_DISK = 64
_MAX_PATH_BYTES = 1024
_COMPARED_FILES = 16
_COMPARED_BYTES = 4096
_MIN_ROWS = 3  # Keras has read two batches, of which a source may keep a record
_ARRAY = "the array of shape"
_SCALARS = (str, int, float, np.generic, os.PathLike)
_ROUNDING = 1e-5
_EXACT = 1e-11
_SELECTING = {"take": ("_count",), "skip": ("_count",), "shard": ("_num_shards", "_index")}


class Part(TypedDict):
    """The summary of one array, or of one argument that selects samples, such as `take(100)`.

    Attributes:
        name: A description, which includes all that must match exactly, such as a shape.
        samples: Sums that do not depend on the order of the samples.
        order: Sums that depend on the order of the samples.
        tolerance: By how much a sum may differ.
        files: Checksums of the paths, and of the contents, of a few files that the array names.
        sizes: The bytes of each of those files, by a checksum of its path.
    """

    name: str
    samples: list[float]
    order: list[float]
    tolerance: float
    files: list[int]
    sizes: NotRequired[dict[str, int]]


def summarize(arguments: Mapping[str, object]) -> list[Part]:
    """Summarizes the training data in the arguments of `fit`. A generator has an empty summary."""
    x = arguments.get("x")
    if isinstance(x, tf.data.Dataset):
        return _of_dataset(x)
    if isinstance(x, py_dataset_class()):
        count = count_batches(x)
        return [_exact(f"{count} batches"), *_of_attributes(x, count or 0)]
    if is_torch_loader(x):
        dataset = getattr(x, "dataset", None)
        if not isinstance(dataset, Sized) or isinstance(dataset, Iterable):
            return []
        return [_exact(f"{len(dataset)} samples"), *_of_attributes(dataset, len(dataset))]

    parts = tf.nest.flatten([x, arguments.get("y")])
    arrays = [_of_array(part) for part in parts if _is_array(part)]
    if split := arguments.get("validation_split"):
        return [*map(_in_order, arrays), _exact(f"validation_split={split}")]
    return arrays


def summarize_validation(data: object) -> list[Part]:
    """Summarizes the samples of `validation_data`, but not how many batches they are read in."""
    inputs = data if isinstance(data, tuple | list) else [data]
    parts = summarize(dict(zip(("x", "y"), inputs, strict=False)))
    return [part for part in parts if has_arrays([part])]


def difference(saved: Sequence[Part], own: Sequence[Part], *, in_order: bool) -> str:
    """Describes the first difference between a checkpoint's summary and this run's summary.

    Returns "" if there is none. The order of the samples counts only with `in_order`.
    """
    names = [[part["name"] for part in parts] for parts in (saved, own)]
    if names[0] != names[1]:
        then, now = (", ".join(side) or "nothing to compare" for side in names)
        return f"{then} in the checkpoint; {now} here"
    for first, second in zip(saved, own, strict=True):
        tolerance = first["tolerance"]
        if not are_close(first["samples"], second["samples"], tolerance):
            return f"{first['name']} has other values"
        # A script that writes the same records again gets their features in another order. That
        # changes the contents of a file, but not its size unless it is compressed.
        sizes = second.get("sizes", {})
        if any(sizes.get(path, size) != size for path, size in first.get("sizes", {}).items()):
            return f"{first['name']} names files whose size has changed"
        # Paths may change alone too, since mount points differ.
        pairs = list(zip(first["files"], second["files"], strict=False))
        if pairs and all(one != other for one, other in pairs):
            return f"{first['name']} names other files, in another folder"
        if in_order and not are_close(first["order"], second["order"], tolerance):
            return f"{first['name']} is in another order"
    return ""


def are_close(first: Sequence[float], second: Sequence[float], tolerance: float) -> bool:
    """Returns whether two lists are equal up to a tolerance, as far as the shorter one goes."""
    return all(abs(one - other) <= tolerance for one, other in zip(first, second, strict=False))


def numbers_of_samples(array: np.ndarray) -> np.ndarray:
    """Returns one number for each row of an array: a weighted sum of some of its elements."""
    width = math.prod(array.shape[1:])
    if not array.size:
        return np.zeros(len(array))
    is_text = array.dtype.kind in "OSU"
    count = min(width, max(1, (_MAX_STRINGS if is_text else _MAX_ELEMENTS) // len(array)))
    if array.ndim > 1:
        # Start at the middle column, since the edges of images and padded texts are often constant.
        columns = (width // 2 + np.arange(count) * width // count) % width
        index = (slice(None), *np.unravel_index(columns, array.shape[1:]))
        array = array[index]  # type: ignore[index]
    if is_text:
        array = np.fromiter(map(_number_of_object, array.flat), np.float64).reshape(array.shape)
    values = np.real(array).reshape(len(array), count).astype(np.float64)
    return np.asarray(np.nan_to_num(values, posinf=0, neginf=0) @ _weights(count))


def _of_attributes(source: object, least: int) -> list[Part]:
    """Summarizes the attributes of a dataset object that are arrays or lists of samples.

    Attributes with fewer than `least` rows are ignored. The order of the rows is ignored too, since
    the object may shuffle its samples itself.
    """
    parts = []
    for name, value in sorted(getattr(source, "__dict__", {}).items()):
        is_flat = isinstance(value, list) and all(isinstance(one, _SCALARS) for one in value)
        if is_flat:
            value = np.array(
                [os.fspath(one) if isinstance(one, os.PathLike) else one for one in value], object
            )
        if _is_array(value) and value.shape[0] >= max(least, _MIN_ROWS):
            part = _of_array(value)
            parts.append(part | {"name": f"{part['name']} in `{name}`", "order": []})
    return parts


def _is_array(value: object) -> bool:
    return hasattr(value, "__array__") and bool(len(getattr(value, "shape", ())))


def has_arrays(summary: Sequence[Part]) -> bool:
    """Returns whether a summary covers any samples, and not only their number."""
    return any(part["name"].startswith(_ARRAY) for part in summary)


def _of_dataset(dataset: tf.data.Dataset) -> list[Part]:
    """Summarizes a pipeline's sources, and transformations such as `take` that select samples.

    The functions of `map` are not summarized.
    """
    chain = sources(dataset)
    selecting = [source for source in chain if kind_of(source) in _SELECTING]
    # A `take` after a reshuffle limits an epoch, but does not set samples aside.
    splitting = [one for one in selecting if not any(map(_reshuffles, shuffles_of(one)))]
    ordered = {id(source) for one in splitting for source in sources(one)}
    parts: list[Part] = []
    for source in chain:
        arrays = list(map(_of_array, _arrays_of(source)))
        parts += map(_in_order, arrays) if id(source) in ordered else arrays
        kind = kind_of(source)
        if any(source is one for one in splitting):
            numbers = (str(int(getattr(source, name))) for name in _SELECTING[kind])
            parts.append(_exact(f"{kind}({', '.join(numbers)})"))
        elif DatasetInfo.index.is_set(source):
            index = DatasetInfo(source).index
            parts.append(_exact(f"{index.num_records} records of {index.bounds[-1]} bytes"))
        elif kind == "range":
            parts.append(_exact(f"range({int(source._start)}, {int(source._stop)})"))
        elif kind == "filter":
            parts.append(_exact("the constants of a filter", *_integers_of(source)))
        elif id(source) in ordered and hasattr(shuffle := original_of(source), "_seed2"):
            parts.append(_exact("the seed of a split", int(shuffle._seed), int(shuffle._seed2)))
    return parts


def _reshuffles(shuffle: tf.data.Dataset) -> bool:
    return bool(getattr(shuffle, "_reshuffle_each_iteration", True))


def _arrays_of(source: tf.data.Dataset) -> Iterator[tf.Tensor]:
    for tensor in (*getattr(source, "_tensors", ()), getattr(source, "_filenames", None)):
        if isinstance(tensor, tf.Tensor) and tensor.dtype not in (tf.variant, tf.resource):
            if tensor.shape.rank or tensor.dtype == tf.string:
                yield tensor if tensor.shape.rank else tf.reshape(tensor, [1])
    if DatasetInfo.index.is_set(source):
        yield tf.constant(DatasetInfo(source).index.paths)


def _integers_of(source: tf.data.Dataset) -> list[int]:
    """Returns the integer constants of a filter's function, such as a cross-validation fold."""
    constants = (op.outputs[0] for op in operations(source) if op.type == "Const")
    scalars = (one for one in constants if one.dtype.is_integer and not one.shape.rank)
    return sorted({int(tf.get_static_value(scalar)) for scalar in scalars})


def _of_array(array: np.ndarray | tf.Tensor) -> Part:
    shape = tuple(map(int, array.shape))
    is_on_disk = isinstance(array, np.memmap) or not (
        isinstance(array, np.ndarray | tf.Tensor) or hasattr(array, "iloc")
    )
    stride = max(1, -(-shape[0] // (_MAX_ROWS_ON_DISK if is_on_disk else _MAX_ELEMENTS)))
    if isinstance(array, tf.Tensor) and array.dtype == tf.string:  # they may be whole images
        array = tf.strings.substr(array, 0, _MAX_PATH_BYTES)
    rows = np.asarray(array if stride == 1 else array[::stride])
    numbers = numbers_of_samples(rows)
    size = float(np.abs(numbers).sum())
    # The second sum, of absolute deviations, tells apart arrays that have the same total.
    sums = [numbers.sum(), np.abs(numbers - numbers.mean()).sum() if len(numbers) else 0]
    paths = _compared_paths(rows, numbers) if rows.ndim == 1 and rows.dtype.kind in "OSU" else []
    return Part(
        name=f"{_ARRAY} {shape}",
        samples=list(map(float, sums)),
        files=_of_files(paths),
        sizes=_sizes_of(paths),
        order=[float(numbers @ (_weights(len(numbers)) - 1))],
        tolerance=size
        * (
            _EXACT
            if rows.dtype.kind in "biuSU" or isinstance(rows.flat[0] if rows.size else 0, bytes)
            else _ROUNDING
        ),
    )


def _compared_paths(names: np.ndarray, numbers: np.ndarray) -> list[bytes]:
    """Chooses a few strings that may be paths, whatever their order and their mount point."""
    # Files of several folders may have one name, and so one number.
    chosen = names[np.isin(numbers, np.sort(numbers)[:_COMPARED_FILES])]
    paths = (os.fsencode(name) for name in chosen if isinstance(name, str | bytes))
    return heapq.nsmallest(_COMPARED_FILES, paths)


def _sizes_of(paths: Sequence[bytes]) -> dict[str, int]:
    return {str(zlib.crc32(path)): os.path.getsize(path) for path in paths if os.path.isfile(path)}


def _of_files(paths: Sequence[bytes]) -> list[int]:
    """Returns the checksums of `Part.files`; none unless the strings are paths or URLs."""
    contents = []
    for path in paths:
        if b"://" in path:  # it has no mount point, and reading it would be slow
            contents.append(zlib.crc32(path))
        elif os.path.isfile(path):
            with contextlib.suppress(OSError), open(path, "rb") as file:
                contents.append(zlib.crc32(file.read(_COMPARED_BYTES)) + os.path.getsize(path))
    return [zlib.crc32(b"\0".join(paths)), sum(contents)] if contents else []


def _number_of_object(value: object) -> float:
    """Reduces a value to one number: a number stays as it is, and a string is hashed.

    Only the last part of a path is hashed, since hosts may keep files in different folders.
    """
    if isinstance(value, int | float | np.integer | np.floating):
        return float(value) if math.isfinite(value) else 0.0
    data = value.encode(errors="replace") if isinstance(value, str) else value
    if not isinstance(data, bytes):
        return 0.0
    return zlib.crc32(data[:_MAX_PATH_BYTES].rpartition(b"/")[2]) / 2**32


def _weights(count: int) -> np.ndarray:
    """Returns numbers from 0.5 to 1.5, which are the same in all versions of NumPy."""
    return 0.5 + np.random.PCG64(0).random_raw(count) / 2.0**64


def _in_order(part: Part) -> Part:
    return part | {"samples": [*part["samples"], *part["order"]]}


def _exact(name: str, *numbers: int) -> Part:
    return Part(
        name=name,
        samples=[float(zlib.crc32(repr(numbers).encode()))],
        order=[],
        tolerance=0.0,
        files=[],
    )
