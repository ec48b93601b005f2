"""A pool of reusable buffers, because the page faults of fresh memory cost more than a copy."""

import itertools
import sys

import numpy as np

# TensorFlow wraps a NumPy array without a copy if its address is a multiple of this.
ALIGNMENT_BYTES = 64
_MAX_SIZES = 1024


class BufferPool:
    """A pool that reuses an array once nothing refers to it or to a view of it.

    When the pool has too many different sizes, it drops the buffers of the least recently used one.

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
        """Returns an uninitialized 1-D array, aligned for TensorFlow."""
        size_bytes = length * dtype.itemsize
        buffer = self._free(size_bytes)
        start = -buffer.ctypes.data % ALIGNMENT_BYTES
        return buffer[start : start + size_bytes].view(dtype)

    def take_rounded(self, length: int, dtype: np.dtype[np.generic]) -> np.ndarray:
        """Returns an uninitialized, aligned 1-D array from a buffer of power-of-two length.

        Rounding lets arrays of similar lengths share their buffers.
        """
        return self.take(1 << (length - 1).bit_length(), dtype)[:length]

    def _free(self, size_bytes: int) -> np.ndarray:
        # Reinserting the size marks it as the most recently used.
        buffers = self._buffers.pop(size_bytes, [])
        self._buffers[size_bytes] = buffers
        if len(self._buffers) > _MAX_SIZES:
            del self._buffers[next(iter(self._buffers))]
        for index, count in enumerate(_references(buffers)):
            if count == self._references_when_free:
                return buffers[index]
        buffers.append(np.empty(size_bytes + ALIGNMENT_BYTES, np.uint8))
        return buffers[-1]


def _references(buffers: list[np.ndarray]) -> list[int]:
    """Returns each buffer's reference count; every view adds one, TensorFlow's too."""
    return [sys.getrefcount(buffer) for buffer in buffers]


def aligned_offsets(lengths: list[int], itemsize: int) -> list[int]:
    """Returns the aligned offsets of arrays packed into one buffer, followed by its total length.

    Example:
        >>> aligned_offsets([3, 16, 1], 4)
        [0, 16, 32, 48]
    """
    unit = ALIGNMENT_BYTES // itemsize
    return [0, *itertools.accumulate(-(-length // unit) * unit for length in lengths)]
