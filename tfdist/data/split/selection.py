"""Which elements of a dataset a rank takes, and the datasets that take them."""

from __future__ import annotations

import dataclasses

import numpy as np
import tensorflow as tf
from tensorflow.python.data.util import nest

from tfdist.data.datasets.fast_map import fast_map
from tfdist.data.datasets.rebuild import no_autograph
from tfdist.data.sharding_plan import Node
from tfdist.plans.samples import own_mask

_MAX_COPIED_BYTES = 32 * 2**20


@dataclasses.dataclass(frozen=True)
class Selection:
    """Describes which of a transformation's elements a rank takes.

    Ranks take turns, and rank i takes `runs[i]` consecutive elements in its turn. With
    `runs=(2, 1)` and `index=0`, this rank takes the elements 0, 1, 3, 4, 6, 7 and so on.

    Attributes:
        is_free: Whether any other share of this size will do, as when a shuffle follows.
        mixes: Whether a rank's elements must be as well mixed as those of one process.
        shuffles: Whether ranks take their turns in a random order.
        buffered: How many elements the later shuffles hold at a time; it may be infinite.
        is_positional: Whether only the positions `start` to `stop` are wanted, as before `take` or
            `skip`. Positions then matter even if the elements are shuffled.
        is_streamed: Whether the elements are zipped with a dataset that has no random access. They
            must then be selected by `take_turns`, as that dataset's elements are.
        may_fail: Whether `ignore_errors` follows.
    """

    index: int
    runs: tuple[int, ...]
    is_free: bool = False
    mixes: bool = True
    shuffles: bool = False
    buffered: float = 0
    is_positional: bool = False
    is_streamed: bool = False
    may_fail: bool = False
    start: int = 0
    stop: int | None = None

    def skipping(self, count: int) -> Selection:
        stop = None if self.stop is None else self.stop + count
        return dataclasses.replace(self, is_positional=True, start=self.start + count, stop=stop)

    def within(self, length: int) -> Selection:
        """Limits the selection to the first `length` positions; a negative length is no limit."""
        limits = [limit for limit in (self.stop, length) if limit is not None and limit >= 0]
        return dataclasses.replace(self, is_positional=True, stop=min(limits, default=None))

    def before_shuffle(self, buffer_size: float) -> Selection:
        buffered = self.buffered + buffer_size
        return dataclasses.replace(self, is_free=True, shuffles=True, buffered=buffered)


def take_turns(
    dataset: tf.data.Dataset, selection: Selection, offset: tf.Tensor | None = None
) -> tf.data.Dataset:
    """Keeps this rank's elements of a dataset that all ranks read; `offset` shifts the turns.

    Unlike `Dataset.shard`, it does not lose count if reading an element fails.
    """
    if len(selection.runs) == 1:
        return dataset
    mask = tf.constant(own_mask(selection.runs, selection.index, shuffles=selection.shuffles))
    if offset is not None:
        mask = tf.roll(mask, offset % tf.size(mask, tf.int64), 0)
    pairs = tf.data.Dataset.zip((tf.data.Dataset.from_tensor_slices(mask).repeat(), dataset))
    # tf.data does not call a function that only returns an argument, so this costs little.
    own = pairs.filter(no_autograph(lambda is_own, _: is_own))
    return own.map(no_autograph(lambda _, element: element))


def gather(node: Node, indices: np.ndarray) -> tf.data.Dataset:
    """Returns the elements at `indices` of a `range` or `from_tensor_slices` dataset."""
    source = node.dataset
    if node.kind == "range":
        numbers = int(source._start) + int(source._step) * indices
        return tf.data.Dataset.from_tensor_slices(tf.cast(numbers, source.element_spec.dtype))

    def rows(chosen: tf.Tensor) -> object:
        tensors = [tf.gather(array, chosen) for array in source._tensors]
        return nest.pack_sequence_as(source.element_spec, tensors)

    if len(indices) * (node.element_bytes or 0) <= _MAX_COPIED_BYTES:
        return tf.data.Dataset.from_tensor_slices(rows(indices))
    return fast_map(tf.data.Dataset.from_tensor_slices(indices), rows)
