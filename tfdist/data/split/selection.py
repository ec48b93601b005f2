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
    """The elements of a transformation that a rank takes: `runs[index]` in each round of turns.

    Attributes:
        is_free: Whether their order may change, because they are shuffled later.
        mixes: Whether a rank's elements must be as well mixed as those of one process.
        shuffles: Whether ranks take their turns in a random order.
        buffered: How many elements the later shuffles hold at a time; it may be infinite.
        is_positional: Whether the positions `start` to `stop` matter, even if they are shuffled.
        is_streamed: Whether they are paired with elements of a source that has no index.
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
        """Limits the positions to a length, which is negative if unknown."""
        limits = [limit for limit in (self.stop, length) if limit is not None and limit >= 0]
        return dataclasses.replace(self, is_positional=True, stop=min(limits, default=None))

    def before_shuffle(self, buffer_size: float) -> Selection:
        buffered = self.buffered + buffer_size
        return dataclasses.replace(self, is_free=True, shuffles=True, buffered=buffered)


def take_turns(
    dataset: tf.data.Dataset, selection: Selection, offset: tf.Tensor | None = None
) -> tf.data.Dataset:
    """Keeps a rank's elements of a sequence that all ranks read; `offset` shifts the turns.

    Unlike `Dataset.shard`, it does not lose count if an element fails.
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
    """Returns some elements of a `range` or of `from_tensor_slices`."""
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
