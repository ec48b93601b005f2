"""Queues and serializes the eager batches that a rank has read."""

import collections
from collections.abc import Sequence
from typing import TypeVar

import numpy as np
import tensorflow as tf

from tfdist.data.batches import Padding, shard_bounds, slice_batch, static_count

_Nest = TypeVar("_Nest")


class RowQueue:
    """A queue of samples, which enter and leave it in batches of any size."""

    def __init__(self, padding: Padding) -> None:
        self._padding = padding
        self._batches: collections.deque[object] = collections.deque()

    def __len__(self) -> int:
        return sum(map(count_rows, self._batches))

    def push(self, batch: object) -> None:
        self._batches.append(batch)

    def peek(self, count: int) -> object:
        """Returns the first `count` samples as one batch, and leaves them in the queue.

        Nothing is copied if exactly these samples were pushed as one batch.
        """
        parts = [self._batches.popleft()]
        while sum(map(count_rows, parts)) < count:
            parts.append(self._batches.popleft())
        last_size = count_rows(parts[-1])
        cut = last_size - (sum(map(count_rows, parts)) - count)
        if cut < last_size:
            self._batches.appendleft(slice_batch(parts[-1], cut, last_size))
            parts[-1] = slice_batch(parts[-1], 0, cut)
        self._batches.appendleft(self._concatenate(parts))
        return self._batches[0]

    def pop(self, count: int) -> object:
        self.peek(count)
        return self._batches.popleft()

    def clear(self) -> None:
        self._batches.clear()

    def _concatenate(self, batches: Sequence[object]) -> object:
        if len(batches) == 1:
            return batches[0]
        columns = list(zip(*map(tf.nest.flatten, batches), strict=True))
        for index, (value, axes) in enumerate(self._padding):
            if axes:
                columns[index] = _pad(columns[index], value)
        return tf.nest.pack_sequence_as(batches[0], list(map(_concatenate, columns)))


def _pad(tensors: Sequence[tf.Tensor], value: object) -> tuple[tf.Tensor, ...]:
    longest = np.max([tensor.shape[1:] for tensor in tensors], 0)
    padded = []
    for tensor in tensors:
        widths = [(0, 0), *((0, missing) for missing in longest - tuple(tensor.shape[1:]))]
        padded.append(tf.pad(tensor, widths, constant_values=value))
    return tuple(padded)


def _concatenate(parts: Sequence[object]) -> object:
    if isinstance(parts[0], tf.SparseTensor):
        return tf.sparse.concat(0, list(parts), expand_nonconcat_dims=True)
    return None if parts[0] is None else tf.concat(list(parts), 0)


def count_rows(batch: object) -> int:
    """Returns the number of samples in an eager batch."""
    return static_count(batch) or 0


def shard_of(batch: object, index: int, num_shards: int) -> object:
    """Returns the same shard as `take_shard`, but faster for an eager batch."""

    def cut(part: object) -> object:
        start, end = shard_bounds(count_rows(part), index, num_shards)
        if isinstance(part, tf.Tensor) and part.shape.rank:
            # Slicing a tensor takes several eager operations.
            return tf.constant(np.asarray(part)[start:end], part.dtype)
        return slice_batch(part, start, end)

    return tf.nest.map_structure(cut, batch)


def serialize(batch: object) -> bytes:
    """Encodes nested dense, ragged and sparse tensors, without their structure."""
    tensors = tf.nest.flatten(batch, expand_composites=True)
    parts = [tf.io.serialize_tensor(tensor) for tensor in tensors if tensor is not None]
    return tf.io.serialize_tensor(tf.stack(parts)).numpy()


def deserialize(data: bytes, spec: _Nest) -> _Nest:
    """Decodes what `serialize` has returned for a batch of this spec."""
    parts = tf.unstack(tf.io.parse_tensor(data, tf.string))
    specs = tf.nest.flatten(spec, expand_composites=True)
    tensors = [tf.io.parse_tensor(part, of.dtype) for part, of in zip(parts, specs, strict=True)]
    return tf.nest.pack_sequence_as(spec, tensors, expand_composites=True)
