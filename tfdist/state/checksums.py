"""Checksums of variables, computed on the device that holds them.

A chunk's checksum is the sum of its words, each multiplied by a random odd 64-bit key for its
position, modulo 2**64. Integer sums do not depend on their order, so CPUs and GPUs agree. Words
have at most 32 bits: in longer ones, two flipped sign bits would cancel.
"""

import collections
import itertools
import math
import zlib
from collections.abc import Iterable, Iterator, Sequence
from typing import TypeGuard

import numpy as np
import tensorflow as tf

from tfdist._compat.variables import copies, first_copy
from tfdist.state.chunks import CHUNK_BYTES, slice_of, view_of

_CHUNK_WORDS = 2**20  # A GPU holds three int64 tensors of this length: keys, words and products.
_CHUNK_FACTOR = 6364136223846793005  # makes the order of chunks count
_WORD_DTYPES = {1: tf.uint8, 2: tf.uint16, 4: tf.uint32}


def checksum(variables: Sequence[tf.Variable], max_words: int | None = None) -> int:
    """Returns one 32-bit checksum of the variables' first copies, which depends on their order.

    With `max_words`, it reads only that many words of each variable.
    """
    return zlib.crc32(_checksums(_views(map(first_copy, variables)), max_words).tobytes())


def checksums_by_copy(variables: Sequence[tf.Variable]) -> list[list[int]]:
    """Returns for each variable the signed 64-bit checksums of its copies."""
    local = list(map(copies, variables))
    flat = iter(_checksums(_views(itertools.chain(*local)), None).tolist())
    return [[next(flat) for _ in own] for own in local]


def checksums_of_values(values: Iterable[tf.Tensor | np.ndarray]) -> list[int]:
    """Returns the signed 64-bit checksum of each tensor or array of numbers."""
    return _checksums(values, None).tolist()


def _views(local: Iterable[tf.Variable]) -> Iterator[tf.Tensor | np.ndarray]:
    """Yields the values of variables, and reads small ones in groups of about one chunk.

    Alternating between TensorFlow and NumPy for each variable takes twice as long. Larger groups
    would cost memory, since TensorFlow duplicates a small variable after a sparse operation.
    """
    run: list[tf.Tensor | np.ndarray] = []
    num_bytes = 0
    for copy in local:
        try:
            run.append(view_of(copy))
        # The first run of a step has yet to initialize it; without values its checksum is 0.
        except (tf.errors.FailedPreconditionError, tf.errors.NotFoundError):
            run.append(np.zeros(0, np.uint8))
        num_bytes += math.prod(run[-1].shape) * copy.dtype.size
        if num_bytes >= CHUNK_BYTES:
            yield from run
            run, num_bytes = [], 0
    yield from run


def _checksums(all_values: Iterable[tf.Tensor | np.ndarray], max_words: int | None) -> np.ndarray:
    result: dict[int, int] = {}
    by_device = collections.defaultdict[str, dict[int, tf.Tensor]](dict)
    keys = _Keys()
    for index, values in enumerate(all_values):
        if _needs_gpu(values):
            with tf.device(values.device):
                by_device[values.device][index] = _on_gpu(values, keys, max_words)
        else:
            result[index] = _on_host(values, keys, max_words)
    # The host waits once for each GPU, after all have their work.
    for device, totals in by_device.items():
        with tf.device(device):
            result.update(zip(totals, tf.stack(list(totals.values())).numpy(), strict=True))
    return np.array([result[index] for index in range(len(result))], np.int64)


def _needs_gpu(values: tf.Tensor | np.ndarray) -> TypeGuard[tf.Tensor]:
    if not isinstance(values, tf.Tensor) or "GPU" not in values.device:
        return False
    # A scalar is no larger than its checksum. TensorFlow's int32 kernels use host memory.
    return values.shape.num_elements() > 1 and values.dtype != tf.int32


class _Keys:
    """The first keys of one fixed sequence, which are generated and copied only as needed."""

    def __init__(self) -> None:
        self._array = np.zeros(0, np.int64)
        self._tensors: dict[str, tf.Tensor] = {}

    def on_host(self, count: int) -> np.ndarray:
        if len(self._array) < count:
            # Unlike the methods of `Generator`, this gives the same in all versions of NumPy.
            self._array = np.random.PCG64(0).random_raw(count).view(np.int64)
            self._array |= 1
        return self._array[:count]

    def on_device(self, device: str, count: int) -> tf.Tensor:
        if len(self._tensors.get(device, ())) < count:
            with tf.device(device):
                self._tensors[device] = tf.identity(self.on_host(count))
        return slice_of(self._tensors[device], (slice(0, count),))


def _word_dtype(dtype: tf.DType) -> tf.DType:
    return _WORD_DTYPES[min(dtype.size, 4)]


def _on_host(values: tf.Tensor | np.ndarray, keys: _Keys, max_words: int | None) -> int:
    # `numpy()` copies, but NumPy cannot convert a scalar tensor of bfloat16 without it.
    if isinstance(values, tf.Tensor) and not values.shape.rank:
        values = values.numpy()
    flat = np.asarray(values).ravel()
    words = flat.view(_WORD_DTYPES[min(flat.itemsize, 4)].as_numpy_dtype)[:max_words]
    total = np.zeros(1, np.int64)  # A scalar would warn when it wraps around.
    for start in range(0, len(words), _CHUNK_WORDS):
        chunk = words[start : start + _CHUNK_WORDS]
        total = total * _CHUNK_FACTOR + np.einsum("i,i", chunk, keys.on_host(len(chunk)))
    return int(total[0])


def _on_gpu(values: tf.Tensor, keys: _Keys, max_words: int | None) -> tf.Tensor:
    """Runs eager operations, which need no tracing or compilation for a new shape."""
    words = values if values.dtype.is_bool else tf.bitcast(values, _word_dtype(values.dtype))
    words = tf.raw_ops.Reshape(tensor=words, shape=np.array([-1], np.int64))
    count = len(words) if max_words is None else min(len(words), max_words)

    def of_chunk(start: int) -> tf.Tensor:
        chunk = slice_of(words, (slice(start, min(start + _CHUNK_WORDS, count)),))
        factors = keys.on_device(values.device, len(chunk))
        return tf.raw_ops.Sum(input=tf.multiply(tf.cast(chunk, tf.int64), factors), axis=0)

    total = of_chunk(0)
    for start in range(_CHUNK_WORDS, count, _CHUNK_WORDS):
        total = total * _CHUNK_FACTOR + of_chunk(start)
    return total
