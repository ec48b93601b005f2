"""What an operation does to the batch axis of its inputs."""

import math
from collections.abc import Callable, Sequence

import numpy as np
import tensorflow as tf

from tfdist.dataflow.dependence import Dependence, Form
from tfdist.dataflow.flow import Batched, Effect, Flow, static_axes
from tfdist.dataflow.operations import Operation

Rule = Callable[[Operation, list[Batched], Sequence[Dependence]], Flow | None]
ELEMENTWISE = frozenset(
    (
        "Abs Acos Acosh Add AddN AddV2 AsString Asin Asinh Atan Atan2 Atanh BitwiseAnd BitwiseOr "
        "BitwiseXor Bucketize Cast Ceil CheckNumerics CheckNumericsV2 ClipByValue Cos Cosh "
        "DecodeBase64 Div DivNoNan Elu EncodeBase64 Erf Erfc Exp Expm1 Floor FloorDiv FloorMod "
        "Greater GreaterEqual Identity Inv Invert IsFinite IsInf IsNan LeakyRelu LeftShift Less "
        "LessEqual Log Log1p LogicalAnd LogicalNot LogicalOr Maximum Minimum Mod Mul MulNoNan "
        "Neg OnesLike Pow PreventGradient RealDiv Reciprocal RegexFullMatch RegexReplace Relu "
        "Relu6 RightShift Rint Round Rsqrt SelectV2 Selu Sigmoid Sign Sin Sinh Snapshot Softplus "
        "Softsign Sqrt Square SquaredDifference StaticRegexFullMatch StaticRegexReplace "
        "StopGradient StringJoin StringLength StringLower StringStrip StringToHashBucket "
        "StringToHashBucketFast StringToHashBucketStrong StringToNumber StringUpper Sub Substr "
        "Tan Tanh TruncateDiv TruncateMod UnicodeTranscode Xdivy Xlogy ZerosLike BiasAdd "
        "EnsureShape Equal IdentityN Lgamma NotEqual Xlog1py"
    ).split()
)
# The first axis of their first input is the batch axis by definition.
_OF_BATCHES = (
    "AvgPool AvgPool3D Conv2D Conv3D DecodeCSV DecodePaddedRaw DepthToSpace "
    "DepthwiseConv2dNative MaxPool MaxPool3D ResizeArea ResizeBicubic ResizeBilinear "
    "ResizeNearestNeighbor SpaceToDepth"
)
_REDUCTIONS = {
    "Sum": Effect.SUMMED,
    "Mean": Effect.AVERAGED,
    "Max": Effect.MAXIMUM,
    "Any": Effect.MAXIMUM,
}
_REDUCTIONS |= {"Min": Effect.MINIMUM, "All": Effect.MINIMUM}
_IRREGULAR = frozenset(
    (
        "DynamicPartition RaggedRange RaggedTensorToSparse StringSplit StringSplitV2 Unique "
        "UniqueV2 Where"
    ).split()
)
SCATTERS = ("Bincount", "DenseBincount", "ScatterNd", "TensorScatterAdd", "UnsortedSegmentSum")


def follow(operation: Operation, inputs: Sequence[Dependence], index: int) -> Flow:
    """The batch axis of one output, where some input has such an axis, or holds the batch size."""
    batched = [
        Batched(arg, each.axis, operation.inputs[arg].shape.rank or 0)
        for arg, each in enumerate(inputs)
        if each.form is Form.SAMPLES
    ]
    if operation.type in _IRREGULAR:
        return Flow(Effect.KEPT, is_certain=False, is_regular=False)
    if not batched:
        return _created(operation, inputs, index)
    rule = RULES.get(operation.type)
    # An axis may have been guessed at an unknown rank.
    is_valid = all(each.axis < each.rank or not each.rank for each in batched)
    flow = rule(operation, batched, inputs) if rule and is_valid else None
    shape = operation.outputs[index].shape
    if (
        flow
        and flow.effect is Effect.KEPT
        and shape.rank == 0
        and operation.outputs[index].dtype != tf.variant
    ):
        return Flow(Effect.UNKNOWN)  # its input had no known shape, and turns out to be a scalar
    is_guessed = not all(inputs[each.arg].is_certain for each in batched)
    if (
        flow
        and is_guessed
        and flow.effect not in (Effect.KEPT, Effect.COMPARED)
        and shape.rank
        and shape.num_elements() != 1
    ):
        # If the axis was guessed wrongly, this result still has it, and must not be combined with
        # other replicas' results.
        if not shape.is_fully_defined():
            flow = None
        elif operation.inputs[batched[0].arg].shape.is_fully_defined():
            flow = Flow(Effect.UNKNOWN)
    # A recurrent layer's loop holds the samples in a list over time, which says more than its
    # initial state.
    lists = [each for each in batched if operation.inputs[each.arg].dtype == tf.variant]
    return flow or _by_shape(operation, (lists or batched)[0], index)


def _by_shape(operation: Operation, source: Batched, index: int) -> Flow:
    """Looks for an output dimension whose length, known or unknown, matches the batch axis."""
    shape = operation.outputs[index].shape
    is_list = operation.inputs[source.arg].dtype == tf.variant
    if operation.outputs[index].dtype == tf.variant and "While" in operation.type and not is_list:
        # A list with an element for each iteration, which may hold all samples.
        return Flow(Effect.KEPT, 1, is_certain=False)
    if shape.rank is None or operation.outputs[index].dtype == tf.variant:
        return Flow(Effect.KEPT, source.axis, is_certain=False)
    size = operation.inputs[source.arg].shape[source.axis] if source.axis < source.rank else None
    candidates = [axis for axis, length in enumerate(shape) if length is None or length == size]
    if operation.type == "TensorListStack" and source.axis:
        candidates = [axis for axis in candidates if axis]
    if not candidates:
        return (
            Flow(Effect.KEPT, is_certain=False)
            if size is not None and shape.rank
            else Flow(Effect.UNKNOWN)
        )
    axis = source.axis if source.axis in candidates else candidates[0]
    return Flow(
        Effect.KEPT,
        axis,
        is_certain=(size is None and len(candidates) == 1) or axis == source.axis == 0,
    )


def _created(operation: Operation, inputs: Sequence[Dependence], index: int) -> Flow:
    """A tensor that is made in the size of the batch, as by `tf.random.normal` or `tf.tile`."""
    size, shape = (
        next(each for each in inputs if each.form is Form.SIZE),
        operation.outputs[index].shape,
    )
    if operation.outputs[index].dtype == tf.variant:
        is_length = operation.type == "TensorListReserve" and inputs[1].form is Form.SIZE
        return Flow(Effect.KEPT, int(not is_length), is_certain=False)
    if shape.rank == 0:
        return Flow(Effect.UNKNOWN)
    if shape.rank in (None, len(size.degrees)):
        axes = np.flatnonzero(size.degrees)
        return Flow(Effect.KEPT, int(axes[0]), len(axes) == 1 and size.is_certain, size.is_regular)
    return Flow(
        Effect.KEPT,
        next((axis for axis, length in enumerate(shape) if length is None), 0),
        False,
        size.is_regular,
    )


def _first(operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]) -> Flow:
    return Flow(Effect.KEPT, batched[0].axis)


def _broadcast(operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]) -> Flow:
    rank = operation.outputs[0].shape.rank
    if rank is None:
        return Flow(
            Effect.KEPT, batched[0].axis, is_certain=len(batched) == 1 and batched[0].axis == 0
        )
    # An input of unknown rank, such as the result of a Python function, is taken to have the
    # result's.
    axes = {each.axis + rank - (each.rank or rank) for each in batched}
    return Flow(Effect.KEPT, axes.pop()) if len(axes) == 1 else Flow(Effect.COMPARED)


def _reduce(
    operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]
) -> Flow | None:
    source, reduced = batched[0], _REDUCTIONS.get(operation.type, Effect.UNKNOWN)
    if operation.outputs[0].shape.rank == 0:
        return Flow(reduced)
    axes = static_axes(operation, 1, source.rank)
    if axes is None:
        # Of a tensor of unknown rank, `tf.reduce_sum(x)` takes `tf.range(tf.rank(x))`.
        producer = (
            getattr(operation.inputs[1], "op", None)
            if tf.is_symbolic_tensor(operation.inputs[1])
            else None
        )
        return Flow(reduced) if producer is not None and producer.type == "Range" else None
    if source.axis in axes:
        return Flow(reduced)
    keeps_dims = not operation.type.startswith("Arg") and operation.get_attr("keep_dims")
    return Flow(
        Effect.KEPT, source.axis - (0 if keeps_dims else sum(axis < source.axis for axis in axes))
    )


def _along(axes_at: int | None) -> Rule:
    """Returns the rule for mixing elements along the axes in an input, or along the last axis."""

    def rule(
        operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]
    ) -> Flow | None:
        source = batched[0]
        axes = (
            [source.rank - 1] if axes_at is None else static_axes(operation, axes_at, source.rank)
        )
        if axes is None or source.axis not in axes:
            return Flow(Effect.KEPT, source.axis)
        # Integers along the batch axis are bookkeeping, such as the offsets of a ragged tensor.
        return (
            Flow(Effect.COMPARED)
            if operation.inputs[0].dtype.is_floating
            else Flow(Effect.KEPT, source.axis, False)
        )

    return rule


def _contract(
    operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]
) -> Flow | None:
    ranks = [tensor.shape.rank for tensor in (*operation.inputs, operation.outputs[0])]
    if None in ranks:
        return None
    if operation.type == "Einsum":
        specs = tf.compat.as_str(operation.get_attr("equation")).replace("->", ",").split(",")
    else:
        names = ("transpose_a", "transpose_b") if operation.type == "MatMul" else ("adj_x", "adj_y")
        first, second = map(operation.get_attr, names)
        specs = ["...ji" if first else "...ij", "...kj" if second else "...jk", "...ik"]
    *given, result = (_subscripts(spec, rank) for spec, rank in zip(specs, ranks, strict=True))
    used = {given[each.arg][each.axis] for each in batched}
    if len(used) > 1:
        return Flow(Effect.COMPARED)
    (subscript,) = used
    return (
        Flow(Effect.KEPT, result.index(subscript)) if subscript in result else Flow(Effect.SUMMED)
    )


def _subscripts(spec: str, rank: int) -> list[str]:
    """Names each axis; the axes of an ellipsis are numbered from the right, as they broadcast."""
    before, dots, after = spec.partition("...")
    return [
        *before,
        *map(str, reversed(range(rank - len(before) - len(after) if dots else 0))),
        *after,
    ]


def _transpose(
    operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]
) -> Flow | None:
    order = static_axes(operation, 1, batched[0].rank)
    return (
        Flow(Effect.KEPT, order.index(batched[0].axis))
        if order and batched[0].axis in order
        else None
    )


def _reshape(
    operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]
) -> Flow | None:
    source, shape = batched[0], operation.outputs[0].shape
    if inputs[1].form is Form.SIZE:
        flow = _created(operation, inputs, 0)
        return flow._replace(is_regular=True if inputs[1].is_regular and flow.is_certain else None)
    given = operation.inputs[0].shape
    if not shape.is_fully_defined() or not given.is_fully_defined() or not shape.rank:
        return Flow(Effect.KEPT) if source.axis == 0 and shape.rank and shape[0] is None else None
    # The same for any number of samples, even 0 or 1, since all replicas must decide alike.
    if source.axis == 0 and (given[0] <= 1 or shape[0] != 1):
        return Flow(Effect.KEPT)
    if given[source.axis] <= 1:
        return None
    before = math.prod(given[: source.axis])
    return Flow(
        Effect.KEPT,
        next((axis for axis in range(shape.rank) if math.prod(shape[: axis + 1]) > before), 0),
    )


def _insert(
    operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]
) -> Flow | None:
    source = batched[0]
    new = (
        tf.get_static_value(operation.inputs[1])
        if operation.type == "ExpandDims"
        else operation.get_attr("axis")
    )
    if operation.type == "OneHot" and new in (0, -1):  # eagerly, the default of -1 is not reported
        return Flow(Effect.KEPT, source.axis)
    if new is None or not source.rank:
        return None
    return Flow(
        Effect.KEPT, source.axis + (int(np.ravel(new)[0]) % (source.rank + 1) <= source.axis)
    )


def _remove(
    operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]
) -> Flow | None:
    source = batched[0]
    removed = np.ravel(
        operation.get_attr("axis")
        if operation.type == "Unpack"
        else operation.get_attr("squeeze_dims") or []
    )
    if not source.rank or not removed.size or source.axis in removed % source.rank:
        return None
    return Flow(Effect.KEPT, source.axis - int(np.sum(removed % source.rank < source.axis)))


def _strided_slice(
    operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]
) -> Flow | None:
    """Follows the batch axis past new, removed and skipped axes."""
    source, count = batched[0], operation.inputs[1].shape.num_elements()
    if not source.rank or not count:
        return None
    new, shrink, ellipsis = (
        operation.get_attr(f"{name}_mask") for name in ("new_axis", "shrink_axis", "ellipsis")
    )
    given = made = 0
    for entry in range(count):
        if new >> entry & 1:
            made += 1
            continue
        width = (
            source.rank - given - sum(not new >> later & 1 for later in range(entry + 1, count))
            if ellipsis >> entry & 1
            else 1
        )
        if given + width > source.axis:
            if ellipsis >> entry & 1:
                break
            if shrink >> entry & 1:
                return Flow(Effect.UNKNOWN)
            return _part_of_batch(operation, inputs, entry)._replace(axis=made)
        given, made = given + width, made + (0 if shrink >> entry & 1 else width)
    return Flow(Effect.KEPT, made + source.axis - given)


def _part_of_batch(operation: Operation, inputs: Sequence[Dependence], entry: int) -> Flow:
    """Classifies a slice along the batch axis.

    It takes the full axis, a multiple of the batch size, or samples chosen by position.
    """
    is_whole = operation.get_attr("begin_mask") & operation.get_attr("end_mask") & 1 << entry
    strides = tf.get_static_value(operation.inputs[3])
    by_size = [each for each in inputs[1:3] if each.form is Form.SIZE]
    is_multiple = by_size and not any(
        math.isnan(degree) for each in by_size for degree in each.degrees
    )
    is_plain = strides is not None and strides[entry] == 1 and (is_whole or is_multiple)
    if is_plain or not operation.inputs[0].dtype.is_floating:
        return Flow(Effect.KEPT)
    return Flow(Effect.COMPARED, is_certain=False)


def _gather(
    operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]
) -> Flow | None:
    """The result has the batch axis of the indices if they have one, else that of the values."""
    axes = (
        [0]
        if operation.type == "ResourceGather"
        else static_axes(operation, 2, operation.inputs[0].shape.rank or 0)
    )
    if axes is None:
        return None
    if batched[-1].arg == 1:
        picks_samples = (
            len(batched) == 2
            and axes[0] == batched[0].axis
            and operation.outputs[0].dtype.is_floating
        )
        # A mask's positions keep the order, and a shuffle is random in one process too.
        if (
            picks_samples
            and inputs[0].is_regular
            and inputs[1].is_regular
            and not inputs[1].is_random
        ):
            return Flow(Effect.COMPARED, is_certain=False)
        offset = 0 if operation.get_attr("batch_dims") else axes[0]
        return Flow(Effect.KEPT, offset + batched[-1].axis, is_regular=inputs[1].is_regular)
    return Flow(Effect.KEPT, batched[0].axis) if axes[0] > batched[0].axis else None


def _scatter(
    operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]
) -> Flow | None:
    """Classifies a sum into bins, which are per sample or, as in a confusion matrix, per batch."""
    shape = operation.outputs[0].shape
    if operation.type == "UnsortedSegmentSum" and batched[0].arg == 0:
        indexed = operation.inputs[1].shape.rank
        if indexed is not None and batched[0].axis >= indexed:
            return Flow(Effect.KEPT, batched[0].axis - indexed + 1)
    elif operation.type in ("ScatterNd", "TensorScatterAdd") and len(batched) == 1:
        source, indices = batched[0], int(operation.type == "TensorScatterAdd")
        # All samples are scattered to the same places.
        if source.arg == indices + 1 and shape.rank and source.rank:
            return Flow(
                Effect.KEPT, max(0, source.axis + shape.rank - source.rank), is_certain=False
            )
    bins = inputs[{"Bincount": 1, "DenseBincount": 1, "TensorScatterAdd": 0}.get(operation.type, 2)]
    is_per_sample = operation.type == "DenseBincount" and batched[0].rank != 1
    if bins.form is Form.SHARED and not is_per_sample and shape[1:].is_fully_defined():
        return Flow(Effect.SUMMED)
    return Flow(
        Effect.KEPT,
        is_certain=False,
        is_regular=True if bins.form is Form.SIZE and bins.is_regular else None,
    )


def _split(operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]) -> Flow:
    """Classifies a split, which along the batch axis undoes a concatenation or picks samples."""
    source = batched[0]
    axes = static_axes(operation, 0 if operation.type == "Split" else 2, source.rank) or []
    is_by_position = (
        source.axis in axes
        and operation.outputs[0].dtype.is_floating
        and not inputs[source.arg].is_stacked
    )
    return (
        Flow(Effect.COMPARED, is_certain=False)
        if is_by_position
        else Flow(Effect.KEPT, source.axis)
    )


# For these operations it is known for certain which samples each result depends on.
RULES: dict[str, Rule] = {
    name: rule
    for names, rule in {
        " ".join(ELEMENTWISE): _broadcast,
        _OF_BATCHES: _first,
        "ConcatV2 LookupTableFindV2 MirrorPad Pad PadV2 Select Slice Tile": _first,
        "SoftmaxCrossEntropyWithLogits SparseSoftmaxCrossEntropyWithLogits InTopKV2": _first,
        "All Any ArgMax ArgMin EuclideanNorm Max Mean Min Prod Sum": _reduce,
        "L2Loss": lambda *_: Flow(Effect.SUMMED),
        "LogSoftmax Softmax TopKV2": _along(None),
        "Cumprod Cumsum ReverseV2": _along(1),
        "Roll": _along(2),
        "BatchMatMul BatchMatMulV2 BatchMatMulV3 Einsum MatMul": _contract,
        "Transpose": _transpose,
        "Reshape": _reshape,
        "ExpandDims OneHot Pack": _insert,
        "Squeeze Unpack": _remove,
        "StridedSlice": _strided_slice,
        "GatherV2 ResourceGather": _gather,
        " ".join(SCATTERS): _scatter,
        "Split SplitV": _split,
        "BroadcastTo": lambda operation, batched, inputs: _broadcast(
            operation, batched[:1], inputs
        ),
    }.items()
    for name in names.split()
}
