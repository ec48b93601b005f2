"""A rank's share of one transformation's output, and how to select it from the whole output."""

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
    """A rank's share of one transformation's output.

    Attributes:
        is_exact: Whether the share has exactly as many elements as the rank would get if the ranks
            took turns on the whole output.
        is_reordered: Whether the shares together have another order than one process would read.
        shared: The transformations that other ranks also run, on the same elements.
        cache_files: The files of the caches in `dataset`.
    """

    dataset: tf.data.Dataset
    is_exact: bool = False
    is_reordered: bool = False
    repeats: Literal["", "samples", "batches"] = ""
    shared: tuple[Node, ...] = ()
    cache_files: tuple[str, ...] = ()
    readers_per_file: int = 1


def select(node: Node, selection: Selection) -> Part:
    """Selects this rank's elements from a node's output, without splitting the node's inputs.

    A source in memory is indexed directly. Any other dataset is computed in full by every rank, and
    each rank then drops the elements of the other ranks.

    Raises:
        CannotSplitError: If ranks might get the elements in different orders, or if default
            sharding would save more work.
    """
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
        # Every rank would run that map on all samples, which default sharding avoids.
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
