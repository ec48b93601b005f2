"""Reads and writes variables in chunks, so that none needs a second copy in memory."""

from collections.abc import Iterator, Sequence
from typing import TypeAlias

import numpy as np
import tensorflow as tf

from tfdist._compat.variables import read_copy
from tfdist.state.offload import storage_of

CHUNK_BYTES = 4 * 2**20
# The dtypes that TensorFlow can slice on GPUs too.
SLICEABLE = (tf.float16, tf.bfloat16, tf.float32, tf.float64, tf.int8, tf.uint8, tf.int64)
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
        variable.dtype in SLICEABLE
        and (variable.shape.num_elements() or 0) * variable.dtype.size > CHUNK_BYTES
    )


def chunks_of(variable: tf.Variable) -> list[Index]:
    """Returns the parts in which a variable is written; an empty index stands for all of it."""
    if not _is_chunked(variable):
        return [()]
    return list(chunk_indices(tuple(variable.shape), variable.dtype.size))


def view_of(copy: tf.Variable) -> tf.Tensor:
    """Returns the buffer of one device's copy.

    After a sparse operation, TensorFlow would duplicate it for each read.
    """
    copy = storage_of(copy)
    if _is_chunked(copy):
        tf.raw_ops.DisableCopyOnRead(resource=copy.handle)
    return read_copy(copy)


def _bounds(index: Index) -> dict[str, tf.Tensor]:
    rows = [[part.start for part in index], [part.stop for part in index], [1] * len(index)]
    with tf.device("CPU:0"):  # or they would be copied to a GPU and back
        begin, end, strides = (tf.constant(row, tf.int64) for row in rows)
    return {"begin": begin, "end": end, "strides": strides}


def slice_of(values: tf.Tensor, index: Index) -> tf.Tensor:
    """Returns a part of a tensor, by at most one operation."""
    if all(part == slice(0, size) for part, size in zip(index, values.shape, strict=False)):
        return values
    return tf.raw_ops.StridedSlice(input=values, **_bounds(index))


def read_chunk(values: tf.Tensor, index: Index) -> np.ndarray:
    """Copies a part of a tensor to the host."""
    with tf.device(values.device):
        return np.asarray((values[index] if index else values).numpy())


def write_chunk(copy: tf.Variable, index: Index, chunk: np.ndarray | tf.Tensor) -> None:
    """Writes in place, unless the buffer is shared with another tensor."""
    copy = storage_of(copy)
    if not index or chunk.shape == tuple(copy.shape):
        copy.assign(chunk)
        return
    tf.raw_ops.ResourceStridedSliceAssign(ref=copy.handle, value=chunk, **_bounds(index))
    tf.raw_ops.DisableCopyOnRead(resource=copy.handle)  # which the assignment has enabled
