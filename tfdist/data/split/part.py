"""A rank's share of one transformation, and how to take it from a dataset that all ranks have."""

from __future__ import annotations

from typing import Literal, NamedTuple

import tensorflow as tf

from tfdist.data.analysis.chain import (
    is_repeatable,
)
from tfdist.data.causes import Unsharded, Unsplit
from tfdist.data.sharding_plan import BATCHES, Node
from tfdist.data.split import nodes, safety
from tfdist.data.split.selection import gather, Selection, take_turns
from tfdist.data.split.share import CannotSplitError
from tfdist.data.table import name_of
from tfdist.plans.samples import own_indices


class Part(NamedTuple):
    """A rank's share of a transformation.

    Attributes:
        is_exact: Whether it has as many elements as if ranks took their turns in order.
        is_reordered: Whether the shares do not add up to the order of one process.
        shared: The transformations that other ranks run on the same elements.
        cache_files: The files of its caches.
    """

    dataset: tf.data.Dataset
    is_exact: bool = False
    is_reordered: bool = False
    repeats: Literal["", "samples", "batches"] = ""
    shared: tuple[Node, ...] = ()
    cache_files: tuple[str, ...] = ()
    readers_per_file: int = 1


def select(node: Node, selection: Selection) -> Part:
    """Takes a rank's elements from a dataset that all ranks have."""
    dataset = node.dataset
    length = int(dataset.cardinality())
    if length == 1 and len(selection.runs) > 1:
        raise CannotSplitError(Unsplit.ONE_ELEMENT)
    if not node.inputs and nodes.is_indexed(node) and not selection.is_streamed:
        count = max((selection.within(length).stop or 0) - selection.start, 0)
        indices = own_indices(count, selection.runs, selection.index, shuffles=selection.shuffles)
        own = gather(node, selection.start + indices)
        return Part(own, is_exact=True, is_reordered=selection.shuffles)

    upstream = list(node.walk())
    if any(map(safety.reads_generator, upstream)):
        raise CannotSplitError(Unsplit.GENERATOR)
    if node.kind in (*BATCHES, "repeat", "shuffle") and any(n.kind == "map" for n in upstream):
        # The default can shard that map.
        raise CannotSplitError(Unsplit.MAP_BEFORE_POSITION, node.kind)
    reasons = [other.why_global() for other in upstream if other.kind == "cache"]
    if any(reason and reason.cause is Unsharded.CACHE_FILE for reason in reasons):
        raise CannotSplitError(Unsplit.VARYING_ORDER, "cache")
    if any(other.kind == "ignore_errors" for other in upstream):  # it may drop more on one host
        raise CannotSplitError(Unsplit.VARYING_ORDER, "ignore_errors")
    if not is_repeatable(dataset):
        raise CannotSplitError(Unsplit.VARYING_ORDER, name_of(node.kind))
    if selection.stop is not None:
        dataset = dataset.take(selection.stop)
    own = take_turns(dataset.skip(selection.start), selection)
    return Part(own, not selection.shuffles, selection.shuffles, shared=(node,))
