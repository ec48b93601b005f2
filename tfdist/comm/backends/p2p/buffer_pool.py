"""A pool of reusable buffers, because the page faults of fresh memory cost more than a copy."""

import itertools
import sys

import numpy as np

# TensorFlow wraps a NumPy array without a copy if its address is a multiple of this.
ALIGNMENT_BYTES = 64
_MAX_SIZES = 1024


class BufferPool:
    """Reuses an array once nothing refers to it or to a view of it; evicts the least recently used
    sizes.

    Example:
        >>> pool = BufferPool()
        >>> first = pool.take(4, np.dtype("float32"))
        >>> address = first.ctypes.data
        >>> pool.take(4, np.dtype("float32")).ctypes.data == address
        False
        >>> del first
        >>> pool.take(4, np.dtype("float32")).ctypes.data == address
        True
    """

    def __init__(self) -> None:
        self._buffers: dict[int, list[np.ndarray]] = {}
        self._references_when_free = _references([np.empty(0, np.uint8)])[0]

    def take(self, length: int, dtype: np.dtype[np.generic]) -> np.ndarray:
        """An uninitialized 1-D array, aligned for TensorFlow."""
        size_bytes = length * dtype.itemsize
        buffer = self._free(size_bytes)
        start = -buffer.ctypes.data % ALIGNMENT_BYTES
        return buffer[start : start + size_bytes].view(dtype)

    def take_rounded(self, length: int, dtype: np.dtype[np.generic]) -> np.ndarray:
        """The same from a buffer whose length is a power of two, so that arrays of similar lengths
        share their buffers.
        """
        return self.take(1 << (length - 1).bit_length(), dtype)[:length]

    def _free(self, size_bytes: int) -> np.ndarray:
        # Moves it to the end.
        buffers = self._buffers[size_bytes] = self._buffers.pop(size_bytes, [])
        if len(self._buffers) > _MAX_SIZES:
            del self._buffers[next(iter(self._buffers))]
        for index, count in enumerate(_references(buffers)):
            if count == self._references_when_free:
                return buffers[index]
        buffers.append(np.empty(size_bytes + ALIGNMENT_BYTES, np.uint8))
        return buffers[-1]


def _references(buffers: list[np.ndarray]) -> list[int]:
    """The reference count of each buffer; every view adds one, also a view that TensorFlow
    holds.
    """
    return [sys.getrefcount(buffer) for buffer in buffers]


def aligned_offsets(lengths: list[int], itemsize: int) -> list[int]:
    """The aligned offsets of arrays packed into one buffer, followed by its total length.

    Example:
        >>> aligned_offsets([3, 16, 1], 4)
        [0, 16, 32, 48]
    """
    unit = ALIGNMENT_BYTES // itemsize
    return [0, *itertools.accumulate(-(-length // unit) * unit for length in lengths)]
