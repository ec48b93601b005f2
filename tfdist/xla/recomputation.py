"""Finds the operations that a segment repeats, instead of receiving their results."""

import math
from collections.abc import Sequence

import tensorflow as tf

from tfdist.plans.recomputation import Cost, plan_recomputation, Value
from tfdist.xla.placement import LIBRARY_CALLS, Placed, PlacedGraph, READS_SHAPE_ONLY

_FUSED = frozenset(
    """
    Abs Add AddV2 BroadcastGradientArgs BroadcastTo Cast ConcatV2 DivNoNan Elu EnsureShape Equal Erf
    Erfc Exp ExpandDims Fill FloorDiv FloorMod Greater GreaterEqual Identity LeakyRelu Less
    LessEqual Log LogicalAnd LogicalNot LogicalOr Maximum Minimum Mul MulNoNan Neg NotEqual Pack Pad
    Pow Range RealDiv Relu Relu6 Reshape Rsqrt Select SelectV2 Selu Sigmoid Softmax Softplus Sqrt
    Square SquaredDifference Squeeze StopGradient StridedSlice Sub Tanh Transpose
    """.split()
)
_UNKNOWN_LENGTH = 64


def repeated_operations(
    graph: PlacedGraph, segment: Sequence[Placed], earlier: Sequence[Placed]
) -> list[Placed]:
    """Returns those of the `earlier` compiled operations that a segment should run again."""
    repeatable = {
        placed.op for placed in earlier if placed.device == segment[0].device and _is_pure(placed)
    }
    own = {placed.op for placed in segment}
    needed, needed_shapes, stored = set[str](), set[str](), set[str]()
    for op in own:
        names = [tensor.name for tensor in op.inputs if tensor.op not in own]
        (needed_shapes if op.type in READS_SHAPE_ONLY else needed).update(names)
        if op.type.startswith(LIBRARY_CALLS):
            stored.update(tensor.name for tensor in op.inputs if tensor.dtype.is_floating)

    values = {tensor.name: Value(_size_bytes(tensor)) for tensor in graph.graph.inputs}
    for op in graph.operations:
        cost = _cost(op) if op in repeatable else None
        inputs = [tensor.name for tensor in op.inputs] if cost else []
        for tensor in op.outputs:
            values[tensor.name] = Value(_size_bytes(tensor), cost, inputs)

    recomputed = plan_recomputation(values, needed, needed_shapes, stored)
    return [
        placed
        for placed in earlier
        if any(tensor.name in recomputed for tensor in placed.op.outputs)
    ]


def _is_pure(placed: Placed) -> bool:
    op = placed.op
    has_handles = any(
        tensor.dtype in (tf.resource, tf.variant) for tensor in (*op.inputs, *op.outputs)
    )
    return not (op._is_stateful or placed.bodies or has_handles)


def _cost(op: tf.Operation) -> Cost | None:
    if op.type in READS_SHAPE_ONLY:
        return Cost.SHAPE
    if op.type in _FUSED or all(tensor.dtype == tf.int32 for tensor in op.inputs):
        return Cost.FUSED
    # Repeating an operation for the shape of one output would recompute its other outputs.
    return Cost.KERNEL if len(op.outputs) == 1 else None


def _size_bytes(tensor: tf.Tensor) -> int:
    """Estimates the bytes that it takes to store a tensor between segments."""
    if tensor.op.type == "Const" or not tensor.dtype.is_numpy_compatible:
        return 0
    shape = [None] if tensor.shape.rank is None else tensor.shape.as_list()
    elements = math.prod(_UNKNOWN_LENGTH if length is None else length for length in shape)
    return int(elements * tensor.dtype.size)
