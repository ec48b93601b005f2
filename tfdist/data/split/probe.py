"""Checks that an index of a Python source means the same samples on all ranks.

Ranks divide a `PyDataset` or `DataLoader` by index. If one rank lists or shuffles the samples
differently, some are trained on twice and others never. So all ranks read one common batch, and
compare its hash.
"""

import zlib
from collections.abc import Callable

import numpy as np
import tensorflow as tf

from tfdist.data.split.generators import adopt_drawn_generators, seeded

_MAX_EXTRA_READS = 0.05


def is_cheap(num_probed: int, num_own: int) -> bool:
    """Returns whether probing `num_probed` samples in each pass costs little.

    It does if they are at most 5% of the `num_own` samples that the rank reads anyway.
    """
    return num_probed <= _MAX_EXTRA_READS * num_own


class Probe:
    """Reads one batch with the same seed on all ranks, and hashes its reproducible arrays.

    An array is reproducible if two reads with that seed give the same values.

    Args:
        owner: The dataset, whose generators are seeded.
        read: Reads the batch.

    Attributes:
        first_checksum: The hash of the reproducible inputs and targets, as first read.
        tells_apart: Whether a batch of other samples would have another hash. It would not if, for
            example, only the labels are reproducible, and all are equal.
    """

    def __init__(self, owner: object, read: Callable[[], object]) -> None:
        self._owner = owner
        self._read = read
        with seeded(owner):
            adopt_drawn_generators(owner, read)
        (first, _), (second, _) = self._read_parts(), self._read_parts()
        pairs = enumerate(zip(first, second, strict=False))
        # An array that differs between the reads is augmented by a generator that tfdist cannot
        # seed.
        self._compared = [index for index, (one, other) in pairs if _is_same(one, other)]
        is_all = len(self._compared) == len(first)
        self.tells_apart = is_all or any(_varies(first[index]) for index in self._compared)
        self.first_checksum = _checksum_of(first, self._compared)

    def is_unchanged(self) -> bool:
        """Reads the batch again, and returns whether its hash still equals `first_checksum`."""
        parts, _ = self._read_parts()
        return _checksum_of(parts, self._compared) == self.first_checksum

    def checksum(self) -> int:
        """Reads the batch again, and hashes its targets.

        Inputs are left out, since they may be augmented rarely or only in later epochs, even if the
        first reads were equal. But if no reproducible target differs between the samples, all
        reproducible arrays are hashed.
        """
        parts, num_inputs = self._read_parts()
        targets = [i for i in self._compared if num_inputs <= i < len(parts) and _varies(parts[i])]
        return _checksum_of(parts, targets or self._compared)

    def _read_parts(self) -> tuple[list[np.ndarray], int]:
        """Returns the input arrays followed by the target arrays, and the number of inputs."""
        with seeded(self._owner):
            batch = self._read()
        if not isinstance(batch, tuple | list):
            batch = (batch,)
        inputs = _to_arrays(list(batch[:1]))
        return inputs + _to_arrays(list(batch[1:2])), len(inputs)


def _checksum_of(parts: list[np.ndarray], indices: list[int]) -> int:
    summaries = [_summarize(parts[index]) for index in indices if index < len(parts)]
    return zlib.crc32(repr(summaries).encode())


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
    # Hash one-hot labels exactly, since their sums would often be equal by chance.
    if array.dtype.kind == "f" and (array.ndim > 2 or not np.isin(array, (0, 1)).all()):
        weights = np.resize(np.arange(1, 252, dtype=np.float32), array.shape)
        return f"{np.nansum(np.abs(array) * weights, dtype=np.float64):.3e}"
    return str(array.tolist() if array.dtype.hasobject else zlib.crc32(array.tobytes()))
