"""Which operations pass a sum or mean on unchanged, and what Python constants they multiply it by."""

import math
from collections.abc import Sequence

import tensorflow as tf

from tfdist.dataflow.dependence import Dependence
from tfdist.dataflow.operations import Operation

PRODUCTS = frozenset("BatchMatMul BatchMatMulV2 BatchMatMulV3 Einsum MatMul Mul MulNoNan".split())
QUOTIENTS = frozenset("Div DivNoNan RealDiv".split())
_SUMS = frozenset("Add AddN AddV2 BiasAdd Pack Sub".split())
_OF_FIRST = frozenset(
    "BroadcastTo CheckNumerics CheckNumericsV2 DiagPart EnsureShape ExpandDims GatherNd GatherV2 Identity MatrixDiagPartV3 Mean Neg"
    " Pad Reshape Slice Snapshot SplitV Squeeze StopGradient StridedSlice Sum Tile Transpose Unpack UnsortedSegmentSum".split()
)


def terms_of(operation: Operation) -> range:
    """The inputs that an operation is jointly linear in; empty for products, quotients and all else."""
    kind, count = operation.type, len(operation.inputs)
    if kind in _SUMS or kind == "ConcatV2":
        return range(count - (kind == "ConcatV2"))
    if kind in ("Select", "SelectV2", "Split"):
        return range(1, count)
    is_exact_cast = kind == "Cast" and (operation.outputs[0].dtype.is_floating or _are_integers(operation))
    return range(kind in _OF_FIRST or is_exact_cast)


def _are_integers(operation: Operation) -> bool:
    return operation.inputs[0].dtype.is_integer and operation.outputs[0].dtype.is_integer


def product(operation: Operation, inputs: Sequence[Dependence]) -> Dependence:
    """Degree, factor and constants of a product or quotient, in which at most one input is a sum or mean."""
    powers = (1, -1) if operation.type in QUOTIENTS else (1,) * len(inputs)
    constants: set[float] | None = None
    for tensor, each, power in zip(operation.inputs, inputs, powers, strict=True):
        found = {_number(tensor)} if each.is_constant and tensor.shape.rank == 0 else each.constants
        if found is not None:
            constants = (constants or set()) | {number**power if number else math.nan for number in found}
    return Dependence(
        degree=sum(each.degree * power for each, power in zip(inputs, powers, strict=True)),
        factor=math.prod(each.factor**power for each, power in zip(inputs, powers, strict=True)),
        constants=frozenset(constants) if constants else None,
        summed=next((each.summed for each in inputs if each.summed is not None), None),
    )


def _number(tensor: tf.Tensor) -> float:
    value = tf.get_static_value(tensor)
    return math.nan if value is None else abs(value).item()
