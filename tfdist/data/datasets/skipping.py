"""Drops the batches that a resumed run has already trained on, before they are decoded.

Keras creates its iterator before the checkpoint says how far to skip, and a second iterator would
have another order. So the iterators of a resumed run contain a filter, and the number of batches to
drop is set later.
"""

from __future__ import annotations

from typing import NamedTuple

import tensorflow as tf

from tfdist.comm.tensors import host_variable
from tfdist.data.datasets.rebuild import no_autograph
from tfdist.data.sharding_plan import BATCHES, ShardingPlan

_KEEP_BATCHES = ("assert_cardinality", "map", "options", "prefetch", "repeat")


class Skipper:
    """A filter that drops the first elements of a dataset, even across the passes of a `repeat`.

    Attributes:
        total: How many elements it was told to drop.
        left: How many elements it has yet to drop; negative once it has let one through.
    """

    def __init__(self) -> None:
        self.total = host_variable(0, tf.int64)
        self.left = host_variable(0, tf.int64)

    def drop(self, count: int) -> None:
        """Sets the number of elements; call it before the iterator is first read."""
        self.total.assign(count)
        self.left.assign(count)

    def apply(self, dataset: tf.data.Dataset) -> tf.data.Dataset:
        return dataset.filter(no_autograph(lambda *_: self.left.assign_sub(1) < 0))


class Skippable(NamedTuple):
    """A dataset that contains the filter of a `Skipper`."""

    dataset: tf.data.Dataset
    skipper: Skipper

    @classmethod
    def of(cls, dataset: tf.data.Dataset, skipper: Skipper) -> Skippable:
        options = tf.data.Options()
        options.experimental_warm_start = False  # it would read before the count is known
        return cls(dataset.with_options(options), skipper)


def repeat_despite_empty_passes(dataset: tf.data.Dataset, count: int) -> tf.data.Dataset:
    """Repeats a dataset, even if a `Skipper` drops all elements of a pass.

    An endless `repeat` stops at an empty pass, so a huge count is used instead.
    """
    return dataset.repeat(count if count >= 0 else tf.int64.max)


def can_skip(plan: ShardingPlan) -> bool:
    """Returns whether a `Skipper` before the maps would drop exactly the first batches."""
    is_cached = any(part.node.kind == "cache" and part.scope == "local" for part in plan.walk())
    if is_cached or not plan.is_sharded:  # skipping would leave a cache incomplete
        return False
    while plan.scope == "local" and plan.node.kind in _KEEP_BATCHES:
        (plan,) = plan.inputs
    return plan.scope == "global" or (plan.node.kind in BATCHES and plan.node.kind != "rampable")
