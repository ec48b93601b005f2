"""Defers an optimizer's update from the global trace to the replicas."""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence

import tensorflow as tf
from tensorflow.python.distribute import distribute_utils

from tfdist.comm.slices import Lookup, note_lookups, Sharing
from tfdist.comm.tensors import Gradient
from tfdist.spmd.markers import defer
from tfdist.spmd.placement import is_sum, Placement, REPLICATED, Sharded
from tfdist.spmd.program import batch_of, Locals, Value
from tfdist.spmd.resharding import Resharder
from tfdist.spmd.signature import Layout
from tfdist.step.replicas import current_step, step_context

Apply = Callable[[list[Gradient | None]], object]
"""Applies one replica's gradients, which the optimizer sums over all replicas."""


def defer_update(apply: Apply, gradients: Sequence[Gradient | None]) -> None:
    """Has the replicas call `apply` at this point of the step, with their parts of gradients."""
    tensors: list[tf.Tensor] = []
    spans = []
    for gradient in gradients:
        start = len(tensors)
        if isinstance(gradient, tf.IndexedSlices):
            tensors += _lookups(gradient.values, gradient.indices)
            tensors.append(gradient.dense_shape)
        elif gradient is not None:
            tensors.append(tf.convert_to_tensor(gradient))
        spans.append(range(start, len(tensors)))
    defer(_OptimizerCall(apply, spans), tensors or [tf.zeros([])])


def _lookups(values: tf.Tensor, indices: tf.Tensor) -> list[tf.Tensor]:
    """Returns the values and indices of each lookup of a table, which the tape has concatenated.

    Taken apart, each keeps its own placement.
    """
    values = tf.convert_to_tensor(values)
    indices = tf.convert_to_tensor(indices)
    ops = [tensor.op for tensor in (values, indices) if tf.is_symbolic_tensor(tensor)]
    if [op.type for op in ops] != ["ConcatV2"] * 2 or len(ops[0].inputs) != len(ops[1].inputs):
        return [values, indices]
    parts = []
    for pair in zip(ops[0].inputs[:-1], ops[1].inputs[:-1], strict=True):
        parts += _lookups(*pair)
    return parts


class _OptimizerCall:
    """Implements `spmd.markers.Callback`.

    `spans` holds the inputs of each gradient: none, one dense tensor, or pairs of values and
    indices followed by the dense shape.
    """

    has_effect = True

    def __init__(self, apply: Apply, spans: Sequence[range]) -> None:
        self._apply = apply
        self._spans = spans

    def layout(self, inputs: Sequence[Value], outputs: Sequence[Value]) -> Layout:
        placements: list[Placement] = [REPLICATED] * len(inputs)
        for span in self._spans:
            is_sparse = len(span) > 1
            value_indices = span
            if is_sparse:
                value_indices = span[:-1:2]
            for index in value_indices:
                placement = inputs[index].placement
                if is_sum(placement):
                    placements[index] = placement
                elif is_sparse and isinstance(placement, Sharded) and placement.axis == 0:
                    placements[index : index + 2] = [placement, placement]
        return Layout(placements, [])

    def run(
        self, inputs: list[Locals], placements: list[Placement], resharder: Resharder
    ) -> list[Locals]:
        step = current_step()
        shares = step_context().shares()
        # The exchange drops the gradients of replicas that have no samples of the first batch. With
        # other batches in the step, those replicas may still have something to add.
        batches = [batch_of(placement) for placement in placements if placement != REPLICATED]
        has_one_batch = all(batch is not None and batch.root.number == 0 for batch in batches)

        def terms(index: int, *, is_dropped: bool = False) -> Locals:
            if placements[index] == REPLICATED:
                return resharder.map(
                    lambda own, x: x * tf.cast(shares[own], x.dtype), inputs[index]
                )
            if is_dropped:
                return inputs[index]
            return resharder.mask(inputs[index], batch_of(placements[index]))

        gradients: list[object] = []
        for span in self._spans:
            if len(span) > 1:
                copies = _slices(span, inputs, placements, terms, resharder)
            elif span:
                copies = terms(span[0], is_dropped=has_one_batch)
            else:
                copies = [None]
            gradients.append(distribute_utils.regroup(tuple(copies)))

        shards = step.shards
        if shards is not None and not has_one_batch:
            shards = [copy.copy(shard) for shard in shards]
            for shard in shards:
                shard.has_samples = True
        with step.override(shards=shards), tf.device(None):
            tf.distribute.get_strategy().extended._call_for_each_replica(
                self._on_replica, (gradients,), {}
            )
        return []

    def _on_replica(self, gradients: list[Gradient | None]) -> None:
        self._apply(gradients)


def _slices(
    span: range,
    inputs: list[Locals],
    placements: list[Placement],
    terms: Callable[[int], Locals],
    resharder: Resharder,
) -> list[tf.IndexedSlices]:
    """Joins the lookups of a table again, and records how the replicas' slices are combined."""
    starts = span[:-1:2]
    values = [terms(index) for index in starts]

    def joined(replica: int) -> tf.IndexedSlices:
        lookups = []
        for index in starts:
            is_sharded = isinstance(placements[index], Sharded)
            sharing = Sharing.PER_SAMPLE if is_sharded else Sharing.SHARED
            lookups.append(Lookup(inputs[index + 1][replica], sharing))
        gradient = tf.IndexedSlices(
            tf.concat([part[replica] for part in values], 0),
            tf.concat([lookup.indices for lookup in lookups], 0),
            inputs[span[-1]][replica],
        )
        if any(lookup.sharing is Sharing.SHARED for lookup in lookups):
            note_lookups(gradient, lookups)
        return gradient

    return resharder.map(joined)
