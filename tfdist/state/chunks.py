"""Reads, writes and broadcasts variables in chunks, so that none needs a second copy in memory."""

from collections.abc import Iterator, Sequence
from typing import TypeAlias

import numpy as np
import tensorflow as tf

from tfdist._compat.variables import copies, read_copy
from tfdist.comm.backends.p2p.transport import as_bytes
from tfdist.comm.process_group import ProcessGroup

CHUNK_BYTES = 4 * 2**20
# Also on GPUs.
_SLICEABLE = (tf.float16, tf.bfloat16, tf.float32, tf.float64, tf.int8, tf.uint8, tf.int64)
Index: TypeAlias = tuple[slice, ...]


def chunk_indices(shape: Sequence[int], itemsize: int) -> Iterator[Index]:
    """Returns contiguous parts of at most `CHUNK_BYTES` that cover an array.

    Example:
        >>> [rows.stop for (rows,) in chunk_indices([5, 2**19], 4)]
        [2, 4, 5]
    """
    if not shape:
        yield ()
        return
    rows = CHUNK_BYTES // max(1, int(np.prod(shape[1:])) * itemsize)
    if rows:
        for start in range(0, shape[0], rows):
            yield (slice(start, min(start + rows, shape[0])),)
        return
    # A single row is larger than a chunk.
    for row in range(shape[0]):
        for inner in chunk_indices(shape[1:], itemsize):
            yield slice(row, row + 1), *inner


def _is_chunked(variable: tf.Variable) -> bool:
    """Returns whether a variable is larger than a chunk, and can be written in parts."""
    return (
        variable.dtype in _SLICEABLE
        and (variable.shape.num_elements() or 0) * variable.dtype.size > CHUNK_BYTES
    )


def view_of(copy: tf.Variable) -> tf.Tensor:
    """Returns the buffer of one device's copy.

    After a sparse operation, TensorFlow would duplicate it for each read.
    """
    if _is_chunked(copy):
        tf.raw_ops.DisableCopyOnRead(resource=copy.handle)
    return read_copy(copy)


def read_chunk(values: tf.Tensor, index: Index) -> np.ndarray:
    """Copies a part of a tensor to the host."""
    with tf.device(values.device):
        return np.asarray((values[index] if index else values).numpy())


def write_chunk(copy: tf.Variable, index: Index, chunk: np.ndarray) -> None:
    """Writes in place, unless the buffer is shared with another tensor."""
    if not index or chunk.shape == tuple(copy.shape):
        copy.assign(chunk)
        return
    begin, end = tf.constant(
        [[part.start for part in index], [part.stop for part in index]], tf.int64
    )
    tf.raw_ops.ResourceStridedSliceAssign(
        ref=copy.handle, begin=begin, end=end, strides=tf.ones_like(end), value=chunk
    )
    tf.raw_ops.DisableCopyOnRead(resource=copy.handle)  # which the assignment has enabled


def broadcast_chunks(variable: tf.Variable, group: ProcessGroup) -> None:
    """Gives all copies on all ranks the values of rank 0's first one."""
    local = copies(variable)
    indices: list[Index] = [()]
    if _is_chunked(variable):
        indices = list(chunk_indices(tuple(variable.shape), variable.dtype.size))
    for index in indices:
        before = [read_chunk(view_of(copy), index) for copy in local]
        chunk = np.asarray(group.broadcast_array(before[0]))
        for copy, old in zip(local, before, strict=True):
            # New optimizer state keeps sharing its zeros.
            if not np.array_equal(as_bytes(old), as_bytes(chunk)):
                write_chunk(copy, index, chunk)
