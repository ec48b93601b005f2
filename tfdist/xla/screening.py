"""Finds the segments on which XLA's compiler may fail.

An XLA kernel for each operation is not enough: a kernel may reject some attributes, the shapes in a
loop must not change, and shapes must be computable in advance. It is safe to omit an operation from
the tables here: its segment then gets the uncompiled fallback of `fallback.py`.
"""

from collections.abc import Iterable

import tensorflow as tf

from tfdist.xla.placement import Placed, PlacedGraph, READS_SHAPE_ONLY

_ALWAYS_COMPILE = frozenset(
    """
    Abs Add AddN AddV2 Assert AssignAddVariableOp AssignSubVariableOp AssignVariableOp AvgPool
    BatchMatMulV2 BiasAdd BiasAddGrad Bitcast BitwiseAnd BitwiseOr BitwiseXor Cast Ceil ClipByValue
    Const Conv2D Conv3D Cos DepthwiseConv2dNative DivNoNan Einsum Elu EluGrad EnsureShape Equal Erf
    Erfc Exp Expm1 FakeParam Floor FloorDiv FloorMod FusedBatchNormGradV3 FusedBatchNormV3 GatherNd
    Greater GreaterEqual Identity IdentityN IsFinite IsInf IsNan L2Loss LeakyRelu LeakyReluGrad
    LeftShift Less LessEqual Log Log1p LogicalAnd LogicalNot LogicalOr LogSoftmax MatMul Maximum
    MaxPool MaxPoolGrad Minimum Mul MulNoNan Neg NoOp NotEqual Pack Pow PreventGradient
    ReadVariableOp RealDiv Reciprocal Relu Relu6 Relu6Grad ReluGrad ResourceGather RightShift Round
    Rsqrt RsqrtGrad Select SelectV2 Selu SeluGrad Sigmoid SigmoidGrad Sign Sin Snapshot Softmax
    SoftmaxCrossEntropyWithLogits Softplus SparseSoftmaxCrossEntropyWithLogits Sqrt SqrtGrad Square
    SquaredDifference Squeeze StatelessRandomGetKeyCounter StopGradient Sub Tanh TanhGrad Unpack
    VariableShape
    """.split()
)
# These take data first, and then shapes or axes, whose values XLA must know when it compiles.
_TAKE_DATA_AND_SHAPES = frozenset(
    """
    All Any ArgMax ArgMin BroadcastTo ConcatV2 Conv2DBackpropFilter Conv3DBackpropFilterV2 Cumsum
    DepthwiseConv2dNativeBackpropFilter ExpandDims GatherV2 Max Mean Min OneHot Pad PadV2 Prod
    Reshape ReverseV2 Slice SplitV StridedSlice Sum Tile TopKV2 Transpose UnsortedSegmentSum
    """.split()
)
_TAKE_SHAPES = frozenset(
    """
    AvgPoolGrad BroadcastArgs BroadcastGradientArgs ConcatOffset Conv2DBackpropInput
    Conv3DBackpropInputV2 DepthwiseConv2dNativeBackpropInput DynamicStitch Fill InvertPermutation
    RandomStandardNormal RandomUniform Range Split StatelessRandomNormalV2 StatelessRandomUniformV2
    StridedSliceGrad
    """.split()
)
_CALLS = ("PartitionedCall", "StatefulPartitionedCall")
_BRANCHES = ("Case", "If", "StatelessCase", "StatelessIf")


def unverified_operation(segment: Iterable[Placed]) -> tf.Operation | None:
    """Returns the first operation on which the compiler may fail, or None."""
    return _scan(segment, set())


def _scan(operations: Iterable[Placed], computed: set[str]) -> tf.Operation | None:
    """Returns the first operation on which the compiler may fail, or None.

    It adds to `computed` the names of the tensors that depend on floating-point values.
    """
    for placed in operations:
        op = placed.op
        if op.type in READS_SHAPE_ONLY:
            continue
        if not _is_routine(op, computed):
            return op

        for body in placed.bodies.values():
            unverified = _scan_body(op, body, computed)
            if unverified is not None:
                return unverified
        for index, output in enumerate(op.outputs):
            sources = _sources_of(op, index)
            if any(tensor.dtype.is_floating or tensor.name in computed for tensor in sources):
                computed.add(output.name)
    return None


def _sources_of(op: tf.Operation, index: int) -> list[tf.Tensor]:
    """Returns the inputs that an output depends on, other than through a called function."""
    if op.type in _CALLS:
        return []
    if op.type in _BRANCHES:
        return [op.inputs[0]]
    if op.type == "IdentityN":
        return [op.inputs[index]]
    return list(op.inputs)


def _scan_body(op: tf.Operation, body: PlacedGraph, computed: set[str]) -> tf.Operation | None:
    arguments = op.inputs[len(op.inputs) - len(body.graph.inputs) :]
    computed_inside = set()
    for argument, parameter in zip(arguments, body.graph.inputs, strict=True):
        if argument.name in computed:
            computed_inside.add(parameter.name)

    unverified = _scan(body.operations.values(), computed_inside)
    # A gradient may have added results to the function after this call was created.
    for output, result in zip(op.outputs, body.graph.outputs, strict=False):
        if result.name in computed_inside:
            computed.add(output.name)
    return unverified


def _is_routine(op: tf.Operation, computed: set[str]) -> bool:
    if op.type in _BRANCHES:  # their results must have equal shapes
        return all(output.shape.is_fully_defined() for output in op.outputs)
    if op.type in _TAKE_DATA_AND_SHAPES:
        return not _has_computed_integers(op.inputs[1:], computed)
    if op.type in _TAKE_SHAPES:
        return not _has_computed_integers(op.inputs, computed)
    return op.type in _ALWAYS_COMPILE or op.type in _CALLS


def _has_computed_integers(tensors: Iterable[tf.Tensor], computed: set[str]) -> bool:
    return any(tensor.dtype.is_integer and tensor.name in computed for tensor in tensors)
