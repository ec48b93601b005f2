"""Decides which slices of the replicas' sparse gradients to add, to match a single process.

Clipping and Keras 3's optimizers square each slice, so it matters whether two slices of one row are
added first.
"""

import enum
from collections.abc import Callable, Sequence
from typing import NamedTuple

import tensorflow as tf

from tfdist.attached import Field, Record

_ROWS = 2**32
"""A key is `index + _ROWS * position`.

Slices with equal keys are added, unless the position is 0.
"""
AddRows = Callable[[tf.Tensor], tf.Tensor]


class _IndicesInfo(Record):
    """The lookups that the indices of a sparse gradient are made of."""

    lookups = Field[Sequence[tuple[tf.Tensor | None, "Sharing"]]](())


class Sharing(enum.Enum):
    """How a replica's lookup relates to that of one process."""

    PER_SAMPLE = "each sample has slices of its own, so the replicas' are concatenated"
    SHARED = (
        "all samples use one result, as of a position embedding, so the replicas' slices are "
        "added one by one"
    )
    UNIQUE = "each index of the batch is looked up once, so the replicas' slices are added by index"


class Lookup(NamedTuple):
    """One use of a table, with its part of the gradient's indices."""

    indices: tf.Tensor
    sharing: Sharing


def note_lookups(gradient: tf.IndexedSlices, lookups: Sequence[Lookup]) -> None:
    """Records the lookups that a gradient consists of; all ranks must do so.

    They are stored on its indices, which scaling and clipping keep.
    """
    _IndicesInfo(gradient.indices).lookups = [
        (None if part is gradient.indices else part, sharing) for part, sharing in lookups
    ]


def lookups_of(gradient: tf.IndexedSlices) -> list[Lookup]:
    """Returns the lookups that `note_lookups` has recorded for a gradient, or an empty list."""
    # None stands for the tensor itself, to avoid a reference cycle.
    noted = _IndicesInfo(gradient.indices).lookups
    return [Lookup(gradient.indices if part is None else part, sharing) for part, sharing in noted]


class SliceMerger:
    """A merger of one gradient's slices by keys, which are sent in place of the indices.

    Args:
        copies: The gradient of each local replica.
        by_index: Whether all slices of a row may be added, since the update is linear in them.
    """

    def __init__(self, copies: Sequence[tf.IndexedSlices], *, by_index: bool) -> None:
        self.copies = copies
        self._by_index = by_index
        self._has_positions = not by_index and any(map(lookups_of, copies))

    @property
    def merges(self) -> bool:
        """Whether any slices may be added, so that their number depends on the indices."""
        return self._by_index or self._has_positions

    def keys(self) -> tf.Tensor:
        """Returns the concatenated keys of all local replicas."""
        if self._has_positions:
            return tf.concat([_keys(copy) for copy in self.copies], 0)
        return tf.concat([copy.indices for copy in self.copies], 0)

    def merge(self, keys: tf.Tensor) -> tuple[tf.Tensor, AddRows]:
        """Returns the merged keys, and a function that adds up the rows of each merged key."""
        if self._by_index:
            merged, segments = tf.unique(keys)
        elif self._has_positions:
            distinct = -1 - tf.range(tf.size(keys, tf.int64))
            unique, segments = tf.unique(tf.where(keys >= _ROWS, keys, distinct))
            merged = tf.math.unsorted_segment_max(keys, segments, tf.size(unique))
        else:
            return keys, lambda rows: rows
        count = tf.size(merged)
        return merged, lambda rows: tf.math.unsorted_segment_sum(rows, segments, count)

    def indices(self, keys: tf.Tensor) -> tf.Tensor:
        """Returns the rows of the table that keys stand for."""
        if self._has_positions:
            return tf.cast(keys % _ROWS, self.copies[0].indices.dtype)
        return keys


def _keys(gradient: tf.IndexedSlices) -> tf.Tensor:
    lookups = lookups_of(gradient) or [Lookup(gradient.indices, Sharing.PER_SAMPLE)]
    parts = []
    for number, (indices, sharing) in enumerate(lookups, 1):
        keys = tf.cast(indices, tf.int64)
        if sharing is Sharing.SHARED:
            keys += _ROWS * (number + len(lookups) * tf.range(tf.size(keys, tf.int64)))
        elif sharing is Sharing.UNIQUE:
            keys += _ROWS * number
        parts.append(keys)
    return tf.concat(parts, 0)
