"""Hashes a batch of a Python source, by which ranks check that an index means the same samples."""

import zlib
from collections.abc import Callable

import numpy as np
import tensorflow as tf

from tfdist.data.split.generators import adopt_drawn_generators, seeded

_MAX_EXTRA_READS = 0.05


def is_cheap(num_probed: int, num_own: int) -> bool:
    """Returns whether a probe in each pass adds little to what a rank reads anyway."""
    return num_probed <= _MAX_EXTRA_READS * num_own


class Probe:
    """Reads a batch with the same seed on all ranks, and hashes the parts that this decides.

    Args:
        owner: The dataset, whose generators are seeded.
        read: Reads the batch.

    Attributes:
        first_checksum: The hash of all inputs and targets that two reads had in common.
        tells_apart: Whether other samples would have given another hash.
    """

    def __init__(self, owner: object, read: Callable[[], object]) -> None:
        self._owner = owner
        self._read = read
        with seeded(owner):
            adopt_drawn_generators(owner, read)
        first, second = self._read_parts(), self._read_parts()
        pairs = enumerate(zip(first, second, strict=False))
        # The others are augmented by a generator that is out of reach.
        self._compared = [index for index, (one, other) in pairs if _is_same(one, other)]
        is_all = len(self._compared) == len(first)
        self.tells_apart = is_all or any(_varies(first[index]) for index in self._compared)
        self.first_checksum = self._checksum_of(first)

    def checksum(self) -> int:
        """Reads the batch again, and hashes the same parts."""
        return self._checksum_of(self._read_parts())

    def _checksum_of(self, parts: list[np.ndarray]) -> int:
        summaries = [_summarize(parts[index]) for index in self._compared if index < len(parts)]
        return zlib.crc32(repr(summaries).encode())

    def _read_parts(self) -> list[np.ndarray]:
        with seeded(self._owner):
            batch = self._read()
        return _to_arrays(batch[:2] if isinstance(batch, tuple | list) else batch)


def _to_arrays(nest: object) -> list[np.ndarray]:
    parts = [part for part in tf.nest.flatten(nest, expand_composites=True) if part is not None]
    values = [part.tocsr().data if hasattr(part, "tocsr") else part for part in parts]
    return [np.asarray(value).copy() for value in values]


def _is_same(one: np.ndarray, other: np.ndarray) -> bool:
    return np.array_equal(one, other, equal_nan=one.dtype.kind == "f")


def _varies(array: np.ndarray) -> bool:
    return bool(array.ndim and (array != array[:1]).any())


def _summarize(array: np.ndarray) -> str:
    """Describes an array's values and their order, with a tolerance for how hosts round."""
    if array.dtype.kind == "f":
        weights = np.resize(np.arange(1, 252, dtype=np.float32), array.shape)
        return f"{np.nansum(np.abs(array) * weights, dtype=np.float64):.3e}"
    return str(array.tolist() if array.dtype.hasobject else zlib.crc32(array.tobytes()))
