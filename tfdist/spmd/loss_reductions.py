"""Determines whether a layer's loss is a mean or a sum over the samples.

The losses of shards or microbatches must add up to the loss of the whole batch. So a mean is
weighted by its shard's fraction of the batch, while a sum counts in full. No weighting is right for
other losses, such as the square of a mean.

The analysis reads a traced training pass, and assumes that layers compute their activations per
sample. Every operation from there to the loss needs a rule, or the result is unknown. The sharding
rules follow the samples up to their reduction, and this module follows the reduced value from
there.
"""

import enum
from collections.abc import Mapping, Sequence

import numpy as np
import tensorflow as tf

from tfdist.graph.op_types import (
    IDENTITIES,
    UNARY_IDENTITIES,
)
from tfdist.graph.traversal import called_graphs, upstream_ops
from tfdist.spmd.independence import apply_to_shard, counts_samples, samples_like
from tfdist.spmd.placement import Batch, is_sum, REPLICATED, Sharded
from tfdist.spmd.program import Value


class TensorKind(enum.Enum):
    """How a tensor depends on the samples of a batch."""

    CONSTANT = "the same for all micro-batches, as weights are"
    SAMPLES = "each entry of axis 0 depends on one sample"
    COUNT = "a multiple of the batch size"
    SHAPE = "integers of which some are multiples of the batch size"
    SUM = "a sum over the samples"
    MEAN = "a mean over the samples, plus a constant"
    INVERSE_COUNT = "a constant divided by the batch size"
    REARRANGED = "the samples were filtered, or moved to another axis"
    UNKNOWN = "anything else"


CONSTANT, SAMPLES, COUNT, SHAPE, SUM, MEAN, INVERSE_COUNT, REARRANGED, UNKNOWN = TensorKind

_IDENTITIES = IDENTITIES | UNARY_IDENTITIES
_DIVISIONS = ("DivNoNan", "RealDiv")
_PRODUCTS = ("Mul", "MulNoNan", "MatMul")
_ADDITIONS = ("Add", "AddN", "AddV2", "Pack", "Sub")
_LINEAR_IN_FIRST_INPUT = (
    *_DIVISIONS,
    *"Cast CheckNumerics ExpandDims GatherV2 Mean Neg Reshape Squeeze".split(),
    *"StridedSlice Sum Transpose".split(),
)
_REARRANGING = ("DynamicPartition", "Transpose", "Unique", "UniqueV2", "Where")
# Recurrent layers and mixtures of experts return to one entry per sample with these.
_RESTORING = (
    "DynamicStitch ScatterNd StatelessWhile TensorScatterAdd TensorScatterUpdate Transpose "
    "UnsortedSegmentSum While"
).split()


def classify_tensors(
    graph: tf.Graph, input_kinds: Mapping[str, TensorKind], outputs: Sequence[tf.Tensor] = ()
) -> dict[str, TensorKind]:
    """Returns the kind of each tensor of a graph, by name.

    Args:
        graph: A traced forward pass.
        input_kinds: The kinds of its inputs, by name. Other placeholders are weights.
        outputs: The layers' outputs. The tensors that lead to them are activations.
    """
    kinds = dict(input_kinds)
    values: dict[str, Value] = {}
    batch = Batch(0)
    activation_ops = upstream_ops(list(outputs))
    for op in graph.get_operations():
        inputs = [kinds.get(tensor.name, UNKNOWN) for tensor in op.inputs]
        # A later read of this variable depends on the batch.
        if op.type.startswith(("Assign", "ResourceScatter")) and set(inputs) != {CONSTANT}:
            kinds[op.inputs[0].name] = UNKNOWN

        results = _propagate(op, [values.get(tensor.name) for tensor in op.inputs])
        for tensor, kind in zip(op.outputs, _output_kinds(op, inputs, results), strict=True):
            if results and kind in (CONSTANT, SAMPLES, COUNT, SHAPE) and tensor.name not in kinds:
                values[tensor.name] = results[tensor.value_index]
            has_batch_axis = tensor.shape.rank and tensor.shape[0] is None
            if kind is UNKNOWN and op in activation_ops and has_batch_axis:
                kinds.setdefault(tensor.name, SAMPLES)
            else:
                kinds.setdefault(tensor.name, kind)

            if kinds[tensor.name] is SAMPLES:
                values.setdefault(tensor.name, samples_like(tensor, batch))
            elif kinds[tensor.name] is CONSTANT:
                values.setdefault(tensor.name, Value.of(tensor))
    return kinds


def _propagate(op: tf.Operation, inputs: list[Value | None]) -> list[Value] | None:
    """Returns a `Value` for each output of an operation; None if the sharding rules cannot tell."""
    known = [value for value in inputs if value is not None]
    if len(known) < len(inputs):
        return None
    if op.type == "Cast" and op.outputs[0].dtype.is_floating and counts_samples(known[0]):
        return known
    if op.type not in _IDENTITIES:
        return apply_to_shard(op, known)
    for value, tensor in zip(known, op.outputs, strict=True):
        value.refine(Value.of(tensor).shape)
    return known


def _output_kinds(
    op: tf.Operation, inputs: list[TensorKind], results: list[Value] | None
) -> list[TensorKind]:
    if set(inputs) <= {CONSTANT}:
        return [CONSTANT] * len(op.outputs)
    if op.type in _IDENTITIES:
        return inputs
    if results is not None and UNKNOWN not in inputs:
        return [_kind_of(op, value) for value in results]
    if op.type in ("PartitionedCall", "StatefulPartitionedCall"):
        (graph,) = called_graphs(op)
        if graph is not None and len(graph.outputs) == len(op.outputs):
            names = [tensor.name for tensor in graph.inputs]
            kinds = classify_tensors(graph, dict(zip(names, inputs, strict=True)))
            return [kinds[tensor.name] for tensor in graph.outputs]
    return [_without_sharding_rule(op, inputs)] * len(op.outputs)


def _kind_of(op: tf.Operation, value: Value) -> TensorKind:
    placement = value.placement
    if isinstance(placement, Sharded) and placement.axis == 0:
        return SAMPLES
    if is_sum(placement):
        return MEAN if op.type == "Mean" else SUM
    if counts_samples(value):
        return COUNT if value.shape == () else SHAPE
    if placement == REPLICATED:
        return CONSTANT
    return REARRANGED if op.type in _REARRANGING else UNKNOWN


def _without_sharding_rule(op: tf.Operation, inputs: list[TensorKind]) -> TensorKind:
    if REARRANGED in inputs:
        return UNKNOWN if op.type in _RESTORING else REARRANGED
    if SUM in inputs or MEAN in inputs:
        return _after_reduction(op, inputs)

    if UNKNOWN in inputs or INVERSE_COUNT in inputs:
        return UNKNOWN
    if SAMPLES in inputs:
        return _from_samples(op, inputs)
    return _from_batch_size(op, inputs)


def _from_samples(op: tf.Operation, inputs: list[TensorKind]) -> TensorKind:
    """Classifies an operation that filters samples, or takes samples of unknown rank."""
    if op.type in _REARRANGING:
        return REARRANGED
    if op.type == "Size":
        return COUNT
    if op.type == "Rank":
        return CONSTANT
    if op.type == "L2Loss":
        return SUM
    if op.type in ("Sum", "Mean") and inputs[1] is CONSTANT and op.outputs[0].shape.rank == 0:
        return SUM if op.type == "Sum" else MEAN
    return UNKNOWN


def _from_batch_size(op: tf.Operation, inputs: list[TensorKind]) -> TensorKind:
    """Classifies an operation on shapes and constants."""
    if op.type == "Cast" and op.outputs[0].dtype.is_floating:
        return inputs[0]
    if op.type == "Mul" and set(inputs) == {COUNT, CONSTANT} and op.outputs[0].shape.rank == 0:
        return COUNT
    if op.type in _DIVISIONS and inputs == [CONSTANT, COUNT]:
        return INVERSE_COUNT
    return UNKNOWN


def _after_reduction(op: tf.Operation, inputs: list[TensorKind]) -> TensorKind:
    """Classifies an operation that takes a sum or a mean over the samples.

    The result is again a sum or a mean only if the operation is linear, and otherwise `UNKNOWN`.
    """
    if not op.outputs or not op.outputs[0].dtype.is_floating:
        return UNKNOWN
    if op.type in _LINEAR_IN_FIRST_INPUT and set(inputs[1:]) <= {CONSTANT}:
        return inputs[0]
    if op.type in _DIVISIONS and inputs == [SUM, COUNT]:
        return MEAN
    if op.type in _PRODUCTS and set(inputs) == {SUM, INVERSE_COUNT}:
        return MEAN
    if op.type in _PRODUCTS and CONSTANT in inputs:
        return SUM if SUM in inputs else MEAN
    if op.type in _PRODUCTS and set(inputs) == {MEAN, COUNT}:
        return SUM
    if op.type in _ADDITIONS:
        # Python's `sum` and Keras's regularizers start from zero.
        pairs = zip(op.inputs, inputs, strict=True)
        terms = {kind for tensor, kind in pairs if not _is_zero(tensor)}
        if terms == {SUM}:
            return SUM
        if terms <= {MEAN, CONSTANT}:
            return MEAN
    return UNKNOWN


def _is_zero(tensor: tf.Tensor) -> bool:
    value = tf.get_static_value(tensor)
    return value is not None and not np.any(value)
