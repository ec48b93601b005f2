"""Rules for the ops whose effect on samples is known.

A rule maps the `Kind` of an op's inputs to the `Kind` of its results, or to None.
"""

import enum
from collections.abc import Callable

import numpy as np
import tensorflow as tf


class Kind(enum.Enum):
    """How a tensor relates to the samples of a batch.

    All axes but the batch axis have the same length in every shard.
    """

    CONSTANT = "the same for every shard of the batch"
    SAMPLES = (
        "axis 0 is the batch axis, and each entry depends only on the same sample of the batch"
    )
    COUNT = "the batch size, a scalar"
    SHAPE = "a vector: the batch size, then constants"
    ALL = "whether something is true of every sample"


CONSTANT, SAMPLES, COUNT, SHAPE, ALL = Kind
Rule = Callable[[tf.Operation, list[Kind]], Kind | None]


def only_first(kinds: list[Kind]) -> bool:
    """Whether the first input holds the samples, and the others are constants."""
    return kinds[0] is SAMPLES and set(kinds[1:]) <= {CONSTANT}


def is_known(op: tf.Operation, index: int, condition: Callable[[np.ndarray], object]) -> bool:
    """Whether the value of an input is static, and meets a condition."""
    value = tf.get_static_value(op.inputs[index])
    return value is not None and bool(condition(value))


def skip_batch_axis(
    axes: int | list[int] | np.ndarray | None, tensor: tf.Tensor, *, new: bool = False
) -> bool:
    """Returns whether all axes are valid for a tensor, and none is the batch axis.

    With `new`, the axes refer to the tensor after one axis has been inserted.
    """
    if axes is None or tensor.shape.rank is None:
        return axes is not None and all(axis > 0 for axis in np.ravel(axes))
    rank = tensor.shape.rank + new
    return all(0 < axis < rank or 0 < axis + rank < rank for axis in np.ravel(axes))


def _broadcasts_samples(op: tf.Operation, kinds: list[Kind]) -> bool:
    """Returns whether a sample is combined only with itself and with constants common to all."""
    if not set(kinds) <= {SAMPLES, CONSTANT}:
        return False
    ranks = [
        tensor.shape.rank for tensor, kind in zip(op.inputs, kinds, strict=True) if kind is SAMPLES
    ]
    constants = [
        tensor.shape for tensor, kind in zip(op.inputs, kinds, strict=True) if kind is CONSTANT
    ]
    aligned = len(ranks) == 1 or (None not in ranks and len(set(ranks)) == 1)
    return aligned and all(_is_common(shape, ranks[0]) for shape in constants)


def _is_common(shape: tf.TensorShape, rank: int | None) -> bool:
    """Whether a constant of this shape, broadcast to a rank, is the same for all samples."""
    if shape.rank is None or rank is None:
        return shape.rank == 0
    return shape.rank < rank or (shape.rank == rank and shape[0] == 1)


def elementwise(op: tf.Operation, kinds: list[Kind]) -> Kind | None:
    """Samples combined with the same samples and with constants; or a copy of anything."""
    if op.type == "Identity" or (
        op.type == "Cast"
        and kinds[0] is not SAMPLES
        and op.outputs[0].dtype in (tf.int32, tf.int64)
    ):
        return kinds[0]
    return SAMPLES if _broadcasts_samples(op, kinds) else None


def equal(op: tf.Operation, kinds: list[Kind]) -> Kind | None:
    """`==` of incompatible shapes is a scalar False, so they must be known to match.

    All tensors have the same batch size.
    """
    if kinds in ([COUNT, COUNT], [SHAPE, SHAPE]):
        return CONSTANT
    shapes, result = [tensor.shape for tensor in op.inputs], op.outputs[0].shape
    known = all(
        shape.rank is not None and shape[1:].is_fully_defined() for shape in [*shapes, result]
    )
    fit = (known and result.rank == max(shape.rank for shape in shapes)) or any(
        shape.rank == 0 for shape in shapes
    )
    return elementwise(op, kinds) if fit or op.get_attr("incompatible_shape_error") else None


def along_last_axis(op: tf.Operation, kinds: list[Kind]) -> Kind | None:
    """The last axis is not the batch axis if there are at least two."""
    return (
        SAMPLES
        if kinds[0] is SAMPLES
        and (op.inputs[0].shape.rank or 0) > 1
        and _broadcasts_samples(op, kinds)
        else None
    )


def along_axes(axes_at: int, data_at: int) -> Rule:
    """Returns the rule for ops that work on input `data_at` along the axes in input `axes_at`."""

    def rule(op: tf.Operation, kinds: list[Kind]) -> Kind | None:
        others = {kind for index, kind in enumerate(kinds) if index != data_at}
        leaves = is_known(op, axes_at, lambda axes: skip_batch_axis(axes, op.inputs[data_at]))
        return SAMPLES if kinds[data_at] is SAMPLES and others == {CONSTANT} and leaves else None

    return rule


def all_true(op: tf.Operation, kinds: list[Kind]) -> Kind | None:
    """As other reductions; also along the batch axis, as assertions do."""
    return along_axes(1, 0)(op, kinds) or (ALL if only_first(kinds) else None)


def gather(op: tf.Operation, kinds: list[Kind]) -> Kind | None:
    """Accepts a gather that indexes a shape, or that keeps the samples apart.

    A sample may gather from a constant, from itself, or at the same indices as all other samples.
    """
    if kinds[2] is not CONSTANT:
        return None
    axis, batch_dims = tf.get_static_value(op.inputs[2]), op.get_attr("batch_dims")
    if kinds[0] is SHAPE:
        return _part_of_shape(op.inputs[0], tf.get_static_value(op.inputs[1]))
    if kinds[:2] == [CONSTANT, SAMPLES]:
        return SAMPLES if axis == 0 and batch_dims == 0 else None
    per_sample = kinds[:2] == [SAMPLES, SAMPLES] and batch_dims > 0
    all_alike = kinds[:2] == [SAMPLES, CONSTANT] and batch_dims == 0
    return SAMPLES if (per_sample or all_alike) and skip_batch_axis(axis, op.inputs[0]) else None


def batch_mat_mul(op: tf.Operation, kinds: list[Kind]) -> Kind | None:
    """The rows of the first matrix are the samples, or there is one product per sample."""
    ranks = [tensor.shape.rank for tensor in op.inputs]
    if None in ranks:
        return None
    if max(ranks) == 2:
        return SAMPLES if only_first(kinds) and not op.get_attr("adj_x") else None
    batch_leads = all(
        rank == max(ranks) for rank, kind in zip(ranks, kinds, strict=True) if kind is SAMPLES
    )
    return SAMPLES if batch_leads and _broadcasts_samples(op, kinds) else None


def concat(op: tf.Operation, kinds: list[Kind]) -> Kind | None:
    """A shape is extended by constants, or samples are concatenated along another axis."""
    if kinds[0] is SHAPE and set(kinds[1:]) == {CONSTANT}:
        return SHAPE
    return (
        SAMPLES
        if set(kinds[:-1]) == {SAMPLES}
        and is_known(op, -1, lambda axis: skip_batch_axis(axis, op.inputs[0]))
        else None
    )


def pack(op: tf.Operation, kinds: list[Kind]) -> Kind | None:
    """Accepts stacking samples on a later axis, or the batch size and constants into a shape."""
    if kinds[0] is COUNT and set(kinds[1:]) <= {CONSTANT}:
        return SHAPE
    return (
        SAMPLES
        if set(kinds) == {SAMPLES} and skip_batch_axis(op.get_attr("axis"), op.inputs[0], new=True)
        else None
    )


def expand_dims(op: tf.Operation, kinds: list[Kind]) -> Kind | None:
    """The new axis is not the first; the batch size becomes a shape."""
    if kinds == [COUNT, CONSTANT]:
        return SHAPE
    return (
        SAMPLES
        if only_first(kinds)
        and is_known(op, 1, lambda axis: skip_batch_axis(axis, op.inputs[0], new=True))
        else None
    )


def tile(op: tf.Operation, kinds: list[Kind]) -> Kind | None:
    """No sample is repeated; or a constant is, once per sample."""
    if kinds == [CONSTANT, SHAPE]:
        return SAMPLES if op.inputs[0].shape.rank and op.inputs[0].shape[0] == 1 else None
    return SAMPLES if only_first(kinds) and is_known(op, 1, lambda times: times[0] == 1) else None


def broadcast_to(op: tf.Operation, kinds: list[Kind]) -> Kind | None:
    """The same constant for each sample, or samples that are broadcast along other axes."""
    given, rank = op.inputs[0].shape, op.inputs[1].shape[0]
    fits = (kinds[0] is SAMPLES and rank is not None and given.rank == rank) or (
        kinds[0] is CONSTANT and _is_common(given, rank)
    )
    return SAMPLES if kinds[1] is SHAPE and fits else None


def reshape(op: tf.Operation, kinds: list[Kind]) -> Kind | None:
    """Samples stay intact if the batch size does: then each has as many values as before."""
    if kinds == [SAMPLES, SHAPE]:
        return SAMPLES
    shape, given = tf.get_static_value(op.inputs[1]), op.inputs[0].shape
    if kinds[1] is not CONSTANT or shape is None or not shape.size:
        return None
    if kinds[0] is not SAMPLES:
        return SHAPE if shape.size == 1 else None
    same_size = given.rank is not None and given[1:].num_elements() == np.prod(
        shape[1:], dtype=np.int64
    )
    return SAMPLES if shape[0] == -1 and same_size else None


def strided_slice(op: tf.Operation, kinds: list[Kind]) -> Kind | None:
    """The whole batch axis is taken, or some elements of a shape."""
    if set(kinds[1:]) != {CONSTANT}:
        return None
    if kinds[0] is SHAPE:
        return _part_of_shape(op.inputs[0], static_slice(op))
    return SAMPLES if kinds[0] is SAMPLES and _keeps_batch_axis(op) else None


def static_slice(op: tf.Operation) -> int | slice | None:
    """Which elements of a vector a `StridedSlice` takes; None if that is not known."""
    begin, end, stride = map(tf.get_static_value, op.inputs[1:])
    is_plain = not op.get_attr("ellipsis_mask") and not op.get_attr("new_axis_mask")
    if begin is None or end is None or stride is None or begin.size != 1 or not is_plain:
        return None
    if op.get_attr("shrink_axis_mask"):
        return int(begin[0])
    first, last = (
        None if op.get_attr("begin_mask") else begin[0],
        None if op.get_attr("end_mask") else end[0],
    )
    return slice(first, last, stride[0])


def _part_of_shape(shape: tf.Tensor, part: int | slice | np.ndarray | None) -> Kind | None:
    """The kind of some elements of a shape, whose first is the batch size."""
    if part is None or shape.shape[0] is None:
        return None
    indices = np.arange(shape.shape[0])[part]
    if np.all(indices):
        return CONSTANT
    if indices.ndim == 0:
        return COUNT
    return SHAPE if indices.ndim == 1 and indices[0] == 0 and np.all(indices[1:]) else None


def _keeps_batch_axis(op: tf.Operation) -> bool:
    """Whether a slice such as `x[:, 0]` or `x[..., :3]` takes the whole of axis 0."""
    new, stride = op.get_attr("new_axis_mask"), tf.get_static_value(op.inputs[3])
    if stride is None or not stride.size or new & 1:
        return False
    if op.get_attr("ellipsis_mask") & 1:
        sliced = sum(not new >> index & 1 for index in range(1, stride.size))
        return (op.inputs[0].shape.rank or 0) > sliced
    whole = (
        op.get_attr("begin_mask") & op.get_attr("end_mask") & ~op.get_attr("shrink_axis_mask") & 1
    )
    return bool(whole and stride[0] == 1)


# Each value of the result depends on the value at the same position in each input, after
# broadcasting.
ELEMENTWISE = (
    "Abs Acos Acosh Add AddN AddV2 AsString Asin Asinh Atan Atan2 Atanh BitwiseAnd BitwiseOr "
    "BitwiseXor Bucketize Cast Ceil CheckNumerics CheckNumericsV2 ClipByValue Cos Cosh "
    "DecodeBase64 Div DivNoNan Elu EncodeBase64 Erf Erfc Exp Expm1 Floor FloorDiv FloorMod "
    "Greater GreaterEqual Identity Inv Invert IsFinite IsInf IsNan LeakyRelu LeftShift Less "
    "LessEqual Log Log1p LogicalAnd LogicalNot LogicalOr Maximum Minimum Mod Mul MulNoNan Neg "
    "OnesLike Pow PreventGradient RealDiv Reciprocal RegexFullMatch RegexReplace Relu Relu6 "
    "RightShift Rint Round Rsqrt SelectV2 Selu Sigmoid Sign Sin Sinh Snapshot Softplus Softsign "
    "Sqrt Square SquaredDifference StaticRegexFullMatch StaticRegexReplace StopGradient "
    "StringJoin StringLength StringLower StringStrip StringToHashBucket StringToHashBucketFast "
    "StringToHashBucketStrong StringToNumber StringUpper Sub Substr Tan Tanh TruncateDiv "
    "TruncateMod UnicodeTranscode Xdivy Xlogy ZerosLike"
)
# The same, except that values are mixed along the last axis, which must not be the batch axis.
ALONG_LAST_AXIS = (
    "AdjustHue AdjustSaturation BiasAdd DenseBincount HSVToRGB LogSoftmax RGBToHSV Softmax TopKV2"
)
# The first axis of the first input is the batch axis by definition; the other inputs are weights
# and sizes. DecodeRaw is not among them: the length of its results depends on the first sample.
OF_BATCHES = (
    "AvgPool AvgPool3D Conv2D Conv3D DecodeCSV DecodePaddedRaw DepthToSpace "
    "DepthwiseConv2dNative MaxPool MaxPool3D ResizeArea ResizeBicubic ResizeBilinear "
    "ResizeNearestNeighbor SpaceToDepth"
)


def _is_fixed_and_dense(op: tf.Operation) -> bool:
    """Returns whether all parsed features are dense and have a fixed shape.

    Sparse and ragged features have other axes, and features of unknown length are padded to the
    longest of the batch.
    """
    fixed = all(tf.TensorShape(shape).is_fully_defined() for shape in op.get_attr("dense_shapes"))
    return fixed and not op.get_attr("sparse_types") and not op.get_attr("ragged_value_types")


# The first input holds the samples, and the others are constants: the condition for a per-sample
# result.
CONDITIONS: dict[str, Callable[[tf.Operation], object]] = {
    OF_BATCHES: lambda op: True,
    # The images of a batch are treated independently; the rows of one image are not.
    "AdjustContrastv2": lambda op: op.inputs[0].shape.rank == 4,
    "EnsureShape": lambda op: tf.TensorShape(op.get_attr("shape"))[0] is None,
    "MatMul": lambda op: not op.get_attr("transpose_a"),
    # -1 is a new last one.
    "OneHot": lambda op: skip_batch_axis(op.get_attr("axis"), op.inputs[0], new=True),
    "Pad PadV2 MirrorPad": lambda op: is_known(op, 1, lambda paddings: not paddings[0].any()),
    "ParseExampleV2": _is_fixed_and_dense,
    "Slice": lambda op: (
        is_known(op, 1, lambda begin: begin[0] == 0) and is_known(op, 2, lambda size: size[0] == -1)
    ),
    # Without explicit axes, the batch axis of a shard of one sample is squeezed too.
    "Squeeze": lambda op: (
        op.get_attr("squeeze_dims") and skip_batch_axis(op.get_attr("squeeze_dims"), op.inputs[0])
    ),
    "Transpose": lambda op: is_known(op, 1, lambda order: order[0] == 0),
    "Unpack": lambda op: skip_batch_axis(op.get_attr("axis"), op.inputs[0]),
}
OTHERS: dict[str, Rule] = {
    ELEMENTWISE: elementwise,
    ALONG_LAST_AXIS: along_last_axis,
    "All": all_true,
    "Any ArgMax ArgMin Cumprod Cumsum EuclideanNorm Max Mean Min Prod ReverseV2 Sum": along_axes(
        1, 0
    ),
    "BatchMatMulV2 BatchMatMulV3": batch_mat_mul,
    "BroadcastTo": broadcast_to,
    "ConcatV2": concat,
    "Equal NotEqual": equal,
    "ExpandDims": expand_dims,
    # The same value for each sample.
    "Fill": lambda op, kinds: SAMPLES if kinds == [SHAPE, CONSTANT] else None,
    "GatherV2": gather,
    # Each sample is a key.
    "LookupTableFindV2": lambda op, kinds: (
        SAMPLES if kinds == [CONSTANT, SAMPLES, CONSTANT] else None
    ),
    "Pack": pack,
    "Reshape": reshape,
    "ResourceGather": lambda op, kinds: (
        SAMPLES if kinds == [CONSTANT, SAMPLES] and op.get_attr("batch_dims") == 0 else None
    ),
    "Roll SplitV": along_axes(2, 0),
    "Shape ShapeN": lambda op, kinds: SHAPE if set(kinds) == {SAMPLES} else None,
    "Split": along_axes(0, 1),
    "StridedSlice": strided_slice,
    "Tile": tile,
}


def _where(condition: Callable[[tf.Operation], object]) -> Rule:
    return lambda op, kinds: SAMPLES if only_first(kinds) and condition(op) else None


RULES = {name: rule for names, rule in OTHERS.items() for name in names.split()}
RULES |= {
    name: _where(condition) for names, condition in CONDITIONS.items() for name in names.split()
}
