"""Determines whether a layer's loss is a mean or a sum over the samples.

A micro-batch's mean counts by its fraction of the batch, and its sum counts in full. No weighting
recovers other losses, such as the square of a mean.

The analysis reads a traced training pass. It assumes, as a pipeline does, that activations are
computed per sample. From there to the loss every operation needs a rule, or the result is unknown.
"""

import enum
from collections.abc import Mapping, Sequence
from typing import TypeAlias

import numpy as np
import tensorflow as tf

from tfdist._compat.variables import upstream_ops
from tfdist.data.map_analysis.functions import called_graphs
from tfdist.data.map_analysis.rules import CONSTANT, COUNT, Kind, RULES, SAMPLES, SHAPE


class Combined(enum.Enum):
    """How a tensor combines the samples of a batch."""

    SUM = "a sum over the samples"
    MEAN = "a mean over the samples, plus a constant"
    INVERSE_COUNT = "a constant divided by the batch size"
    REARRANGED = "the samples were filtered, or moved to another axis"
    UNKNOWN = "anything else"


SUM, MEAN, INVERSE_COUNT, REARRANGED, UNKNOWN = Combined
# Here weights are `CONSTANT`, and `COUNT` includes multiples of the batch size.
TensorKind: TypeAlias = Kind | Combined

_DIVISIONS = ("DivNoNan", "RealDiv")
_PRODUCTS = ("Mul", "MulNoNan", "MatMul")
_ADDITIONS = ("Add", "AddN", "AddV2", "Pack", "Sub")
_LINEAR_IN_FIRST_INPUT = (
    *_DIVISIONS,
    *"Cast CheckNumerics EnsureShape ExpandDims GatherV2 Identity Mean Neg Reshape Squeeze".split(),
    *"StopGradient StridedSlice Sum Transpose".split(),
)
_RANDOM = (
    "RandomStandardNormal RandomUniform StatelessRandomNormalV2 StatelessRandomUniformV2 "
    "StatelessTruncatedNormalV2 TruncatedNormal"
).split()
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
    activation_ops = upstream_ops(list(outputs))
    for op in graph.get_operations():
        inputs = [kinds.get(tensor.name, UNKNOWN) for tensor in op.inputs]
        # A later read of this variable depends on the batch.
        if op.type.startswith(("Assign", "ResourceScatter")) and set(inputs) != {CONSTANT}:
            kinds[op.inputs[0].name] = UNKNOWN

        for tensor, kind in zip(op.outputs, _output_kinds(op, inputs), strict=True):
            has_batch_axis = tensor.shape.rank and tensor.shape[0] is None
            if kind is UNKNOWN and op in activation_ops and has_batch_axis:
                kinds.setdefault(tensor.name, SAMPLES)
            else:
                kinds.setdefault(tensor.name, kind)
    return kinds


def _output_kinds(op: tf.Operation, inputs: list[TensorKind]) -> list[TensorKind]:
    if set(inputs) <= {CONSTANT}:
        return [CONSTANT] * len(op.outputs)
    if op.type == "IdentityN":
        return inputs
    if op.type in ("PartitionedCall", "StatefulPartitionedCall"):
        (graph,) = called_graphs(op)
        if graph is not None and len(graph.outputs) == len(op.outputs):
            names = [tensor.name for tensor in graph.inputs]
            kinds = classify_tensors(graph, dict(zip(names, inputs, strict=True)))
            return [kinds[tensor.name] for tensor in graph.outputs]
    return [_apply_rules(op, inputs)] * len(op.outputs)


def _apply_rules(op: tf.Operation, inputs: list[TensorKind]) -> TensorKind:
    if REARRANGED in inputs:
        return UNKNOWN if op.type in _RESTORING else REARRANGED
    if SUM in inputs or MEAN in inputs:
        return _after_reduction(op, inputs)

    known = [kind for kind in inputs if isinstance(kind, Kind)]
    if len(known) < len(inputs):
        return UNKNOWN
    if op.type in RULES:
        kind = RULES[op.type](op, known)
        if kind is not None:
            return kind
    if SAMPLES in known:
        return _from_samples(op, known)
    return _from_batch_size(op, known)


def _from_samples(op: tf.Operation, inputs: list[Kind]) -> TensorKind:
    """Classifies an operation on samples that no per-sample rule has accepted."""
    if op.type in _REARRANGING:
        return REARRANGED
    if op.type == "Size":
        return COUNT
    if op.type == "Rank":
        return CONSTANT
    if op.type == "L2Loss":
        return SUM
    if op.type.endswith("SoftmaxCrossEntropyWithLogits") and inputs == [SAMPLES, SAMPLES]:
        return SAMPLES
    if op.type in ("Sum", "Mean") and inputs == [SAMPLES, CONSTANT] and _reduces_batch_axis(op):
        return SUM if op.type == "Sum" else MEAN
    if op.type == "Reshape" and inputs == [SAMPLES, CONSTANT] and _splits_samples(op):
        return SAMPLES
    return UNKNOWN


def _reduces_batch_axis(op: tf.Operation) -> bool:
    if op.outputs[0].shape.rank == 0:
        return True
    axes = tf.get_static_value(op.inputs[1])
    rank = op.inputs[0].shape.rank
    return axes is not None and bool(rank) and 0 in np.ravel(axes) % rank


def _splits_samples(reshape: tf.Operation) -> bool:
    """Returns whether a reshape turns each sample into whole entries, such as one per token."""
    before = reshape.inputs[0].shape
    after = reshape.outputs[0].shape
    if not before.rank or not after.rank or after[0] is not None:
        return False
    entry_size = after[1:].num_elements()
    known_sample_size = np.prod([size or 1 for size in before[1:]])
    return bool(entry_size and known_sample_size % entry_size == 0)


def _from_batch_size(op: tf.Operation, inputs: list[Kind]) -> TensorKind:
    """Classifies an operation on shapes and constants."""
    if op.type == "Cast" and op.outputs[0].dtype.is_floating:
        return inputs[0]
    if op.type == "Prod" and inputs == [SHAPE, CONSTANT]:
        return COUNT
    if op.type == "Mul" and set(inputs) == {COUNT, CONSTANT} and op.outputs[0].shape.rank == 0:
        return COUNT
    if op.type in _DIVISIONS and inputs == [CONSTANT, COUNT]:
        return INVERSE_COUNT
    if op.type in _RANDOM and inputs[0] is SHAPE and set(inputs[1:]) <= {CONSTANT}:
        return SAMPLES
    return UNKNOWN


def _after_reduction(op: tf.Operation, inputs: list[TensorKind]) -> TensorKind:
    """Classifies an operation on a sum or a mean, which only linear operations preserve."""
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
