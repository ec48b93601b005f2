"""Chooses an operation's layout: how its inputs and outputs are divided among the replicas.

The choice follows from the operation's sharding rule and the current placements of its inputs.
"""

from collections.abc import Hashable, Sequence

from tfdist.spmd.placement import (
    as_multiple,
    Dim,
    factor_of,
    is_sum,
    most_specific,
    Multiple,
    PER_REPLICA,
    Placement,
    product,
    REPLICATED,
    Sharded,
    SUMMED,
)
from tfdist.spmd.program import batch_of, Value
from tfdist.spmd.signature import Layout, Signature


def infer_shapes(signature: Signature, inputs: Sequence[Value], outputs: Sequence[Value]) -> None:
    """Adds to the outputs' shapes the lengths that a signature implies.

    The main purpose is to record which output axis is the batch axis.
    """
    lengths: dict[Hashable, Dim] = {}
    if signature.blocks is None:
        for labels, value in zip(signature.inputs, inputs, strict=False):
            for label, dim in zip(labels, value.shape or (), strict=False):
                if label is not None:
                    lengths[label] = most_specific([lengths.get(label), dim])
    for labels, output in zip(signature.outputs, outputs, strict=True):
        if signature.shape is not None and len(signature.shape) == len(labels):
            output.refine(signature.shape)
        if labels or len(outputs) == 1:
            output.refine(tuple(lengths.get(label) for label in labels))


def sharded_layout(
    signature: Signature, inputs: Sequence[Value], *, always_runs: bool
) -> Layout | None:
    """Returns a layout that keeps an input sharded; None if the signature allows none.

    The first input that is sharded on a labeled axis decides the layout.

    If an operation combines two batches elementwise, they must have the same size, so the batches
    are merged (see `Batch.merge`). This is done only if `always_runs` is set, since an operation
    within a branch may never run.
    """
    for index, value in enumerate(inputs):
        sharding = value.placement
        if not isinstance(sharding, Sharded) or value.shape is None:
            continue
        label = signature.label_of(index, sharding.axis)
        if label is None:
            continue

        if signature.blocks is None:
            layout = signature.along(label, sharding.batch, sharding.blocks, len(inputs))
            if always_runs:
                merge_batches(value.shape[sharding.axis], inputs, layout)
            return layout
        layout = signature.along(label, sharding.batch, 1, len(inputs))
        for position, other in enumerate(inputs):
            if isinstance(other.placement, Sharded) and layout.inputs[position] != REPLICATED:
                layout.inputs[position] = other.placement
        return layout
    return None


def merge_batches(length: Dim, inputs: Sequence[Value], layout: Layout) -> None:
    """Records that the batches of a layout's sharded inputs have the same size.

    All sharded axes of the operation have the given `length`. So two batches are merged if their
    axes have the same known number of rows per sample.
    """
    if not isinstance(length, Multiple) or length.factor is None:
        return
    for value, placement in zip(inputs, layout.inputs, strict=True):
        if isinstance(placement, Sharded) and value.shape:
            other = value.shape[placement.axis]
            if isinstance(other, Multiple) and other.factor == length.factor:
                length.batch.merge(other.batch)


def linear_layout(
    groups: Sequence[slice], inputs: Sequence[Value], outputs: Sequence[Value], *, may_grow: bool
) -> Layout | None:
    """Returns a layout that runs a linear operation on partial sums; None if there is none.

    That delays the all-reduce: for `a + b`, each replica adds its terms of `a` and `b`, and only
    the result is reduced. `groups` are the groups of inputs in which the operation is linear.
    Unless `may_grow` is set, the result must be no larger than those inputs, since a larger result
    would cost more to all-reduce.
    """
    # A result with a batch axis will soon be sharded, which needs the reduced sum anyway.
    if any(output.has_batch_axis for output in outputs):
        return None
    for group in groups:
        terms = [value for value in inputs[group] if _is_unreduced(value)]
        if not terms or any(value.placement == PER_REPLICA for value in inputs[group]):
            continue
        first = terms[0]
        result = outputs[0]
        is_rounded = first.dtype != result.dtype and not result.dtype.is_floating
        if is_rounded or (not may_grow and all(_is_smaller(term, result) for term in terms)):
            continue

        placement = first.placement
        is_mixed = any(value.placement != placement for value in terms)
        if is_mixed or (len(terms) < len(inputs[group]) and not can_hold_replicated(placement)):
            placement = SUMMED
        required: list[Placement] = [REPLICATED] * len(inputs)
        required[group] = [placement] * len(inputs[group])
        return Layout(required, [placement] * len(outputs))
    return None


def can_hold_replicated(partial: Placement) -> bool:
    """Returns whether a replicated tensor can be added to a partial sum, as a term on replica 0.

    A replica without samples is left out of the sum, so replica 0 must have samples. Replica 0
    always has samples of an input batch, but other batches may be empty.
    """
    batch = batch_of(partial)
    return batch is None or batch.root.is_input


def _is_unreduced(value: Value) -> bool:
    return is_sum(value.placement) and not value.is_reduced and not value.has_batch_axis


def _is_smaller(first: Value, second: Value) -> bool:
    if first.shape is None or second.shape is None:
        return False
    sizes = product(first.shape), product(second.shape)
    if isinstance(sizes[0], int) and isinstance(sizes[1], int):
        return sizes[0] < sizes[1]
    return isinstance(sizes[0], int)


def replicated_layout(inputs: Sequence[Value], outputs: Sequence[Value]) -> Layout:
    """Returns the layout that replicates all inputs and outputs, which is always correct."""
    return Layout([REPLICATED] * len(inputs), [REPLICATED] * len(outputs))


def keep_per_replica(layout: Layout, inputs: Sequence[Value]) -> None:
    """Changes a layout to accept per-replica inputs where it asks for replicated ones.

    If there is such an input, the layout's replicated outputs become per-replica too.
    """
    for index, value in enumerate(inputs):
        if value.placement == PER_REPLICA and layout.inputs[index] == REPLICATED:
            layout.inputs[index] = PER_REPLICA
            layout.outputs = [PER_REPLICA if p == REPLICATED else p for p in layout.outputs]


def set_placement(value: Value, placement: Placement) -> None:
    """Sets a value's placement.

    If the value is sharded, its shape now gives the sharded axis as a multiple of the batch size.
    """
    value.placement = placement
    if isinstance(placement, Sharded) and value.shape is not None:
        shape = list(value.shape)
        factor = factor_of(shape[placement.axis], placement.batch)
        shape[placement.axis] = Multiple(placement.batch, factor)
        value.shape = tuple(shape)


def can_slice(value: Value, sharding: Sharded) -> bool:
    """Returns whether the shape of a value is known to allow a sharding."""
    if value.shape is None or sharding.axis >= len(value.shape):
        return False
    length = as_multiple(value.shape[sharding.axis], sharding.batch)
    if length is None or length.factor == 0:
        return False
    return sharding.blocks == 1 or (length.factor or 1) % sharding.blocks == 0
