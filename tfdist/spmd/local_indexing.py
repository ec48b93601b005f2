"""Builds the selections, lookups and scatters that `positions` has planned to run on shards.

Positions count from the start of the global batch, so each replica subtracts the start of its shard
before it indexes. A selection is the batch of rows that a mask selects. Many kernels fail on empty
tensors, so a replica that selects no rows computes on a dummy: a stand-in row whose results are
discarded.
"""

from typing import cast

import tensorflow as tf

from tfdist.graph.copying import create_like
from tfdist.spmd.placement import Batch, Placement, Sharded
from tfdist.spmd.positions import INDEX_INPUTS
from tfdist.spmd.program import Locals, Node
from tfdist.spmd.resharding import (
    at_least_one,
    check,
    empty_unless,
    length_of,
    Number,
    on_host,
    Resharder,
    Shards,
    with_dummy,
)
from tfdist.spmd.signature import Layout


def select(resharder: Resharder, node: Node, layout: Layout, inputs: list[Locals]) -> list[Locals]:
    """Returns the global positions that each shard of a mask selects. This is a collective."""
    batch = _batch(layout.inputs[0])
    mesh = resharder.mesh

    def positions_in(replica: int, mask: tf.Tensor) -> tf.Tensor:
        return _shifted(tf.where(mask), _first_row(resharder, batch, replica, length_of(mask)))

    positions = resharder.without_dummy(resharder.map(positions_in, inputs[0]), batch)
    counts = resharder.map(lambda _, tensor: length_of(tensor), positions)

    def summary(replica: int, own: tf.Tensor) -> tf.Tensor:
        """Returns the count, followed by the first position."""
        return tf.concat([tf.cast([counts[replica]], tf.int64), with_dummy(own)[0]], 0)[None]

    summaries = mesh.all_gather(resharder.map(summary, positions))
    with on_host():
        all_counts = tf.cast(summaries[:, 0], tf.int32)
        dummy = tf.gather(summaries, [tf.argmax(all_counts > 0)])[:, 1:]
        starts = [tf.reduce_sum(all_counts[:index]) for index in mesh.indices]
        lengths = [at_least_one(count) for count in counts]
        shards = Shards(tf.reduce_sum(all_counts), counts, lengths, starts)
    resharder.shards[_batch(layout.outputs[0])] = shards
    return [resharder.map(lambda _, own: _or_else(own, dummy), positions)]


def look_up(resharder: Resharder, node: Node, layout: Layout, inputs: list[Locals]) -> list[Locals]:
    """Has each replica look up its positions in its shard of the indexed tensor.

    If the positions are a selection, this is a collective, unless the result is only logged.
    """

    def lookup(replica: int, table: tf.Tensor, indices: tf.Tensor, *axis: tf.Tensor) -> tf.Tensor:
        indices = _to_local(resharder, node, replica, indices, length_of(table))
        return create_like(node.op, [table, indices, *axis]).outputs[0]

    results = resharder.map(lookup, *inputs)
    batch = _batch(layout.outputs[0])
    if batch.is_selection and node.is_estimate:
        results = resharder.map(lambda _, rows: with_dummy(rows), results)
    elif batch.is_selection:
        results = _with_selected_dummy(resharder, results, batch)
    return [results]


def scatter(resharder: Resharder, node: Node, layout: Layout, inputs: list[Locals]) -> list[Locals]:
    """Scatters each replica's rows into its own shard of the result."""
    index_input = INDEX_INPUTS[node.op.type]
    updates = inputs[1 - index_input]
    batch = _batch(layout.inputs[0])
    if batch.is_selection:
        updates = resharder.without_dummy(updates, batch)

    def scattered(replica: int, indices: tf.Tensor, rows: tf.Tensor, shape: tf.Tensor) -> tf.Tensor:
        indices = _to_local(resharder, node, replica, indices, tf.cast(shape[0], tf.int32))
        if node.op.type == "ScatterNd":
            return create_like(node.op, [indices, rows, shape]).outputs[0]
        return create_like(node.op, [rows, indices, shape[0]]).outputs[0]

    return [resharder.map(scattered, inputs[index_input], updates, inputs[2])]


def mean_terms(resharder: Resharder, terms: Locals, selection: Batch) -> Locals:
    """Zeroes the terms that dummies contribute to a mean over a selection.

    If no replica has selected anything, the terms become NaN, as the mean of no rows is.
    """
    has_rows = resharder.shards[selection].total > 0
    terms = resharder.mask(terms, selection)
    return resharder.map(lambda _, term: term / tf.cast(has_rows, term.dtype), terms)


def _to_local(
    resharder: Resharder, node: Node, replica: int, indices: tf.Tensor, num_rows: Number
) -> tf.Tensor:
    """Converts global positions to positions within a replica's shard of `num_rows` rows.

    If the positions are a selection, a replica that has selected nothing gets an empty result
    instead of its dummy position.
    """
    layout = node.layouts[0]
    index_input = INDEX_INPUTS[node.op.type]
    start = _first_row(resharder, cast(Batch, layout.batch), replica, num_rows)
    batch = _batch(layout.inputs[index_input])
    has_samples = resharder.shards[batch].counts[replica] > 0
    if batch.is_selection:
        indices = empty_unless(has_samples, indices)
    # A dummy outside of a selection has the positions of the batch's first sample, so it needs no
    # shift.
    indices = _shifted(indices, -start * tf.cast(has_samples, tf.int32))

    length = node.inputs[index_input].indexed_length
    if length is not None and length.factor is None:  # the plan could not compare the lengths
        rows = tf.cast(indices if indices.shape.rank == 1 else indices[:, 0], tf.int32)
        message = "A mask and the tensor that it selects from differ in length. Rows of the shard:"
        check(tf.reduce_all((rows >= 0) & (rows < num_rows)), message, num_rows)
    return indices


def _with_selected_dummy(resharder: Resharder, rows: Locals, selection: Batch) -> Locals:
    """Gives each replica that has selected nothing a copy of the first selected row, as its dummy.

    The replica's own rows cannot serve, since they may be invalid, as with a label of -100.
    """

    def candidate(replica: int, own: tf.Tensor) -> tf.Tensor:
        return empty_unless(tf.equal(resharder.start(selection, replica), 0), own[:1])

    dummy = with_dummy(resharder.mesh.all_gather(resharder.map(candidate, rows)))
    return resharder.map(lambda _, own: _or_else(own, dummy), rows)


def _or_else(rows: tf.Tensor, dummy: tf.Tensor) -> tf.Tensor:
    return tf.concat([rows, empty_unless(tf.equal(length_of(rows), 0), dummy)], 0)


def _first_row(resharder: Resharder, batch: Batch, replica: int, num_rows: Number) -> Number:
    rows_per_sample = num_rows // resharder.shards[batch].lengths[replica]
    return resharder.start(batch, replica) * rows_per_sample


def _shifted(indices: tf.Tensor, offset: Number) -> tf.Tensor:
    """Adds an offset to positions, or to the first column of coordinates."""
    shift = tf.cast(offset, indices.dtype)
    if indices.shape.rank == 2:
        shift = tf.pad(shift[None], [[0, indices.shape[1] - 1]])
    return indices + shift


def _batch(placement: Placement) -> Batch:
    return cast(Sharded, placement).batch
