"""The table of ops whose effect on the samples of a batch is known."""

from collections.abc import Callable

import tensorflow as tf

from tfdist.data.map_analysis import rules
from tfdist.data.map_analysis.rules import CONSTANT, is_known, only_first, Rule, SAMPLES, SHAPE, skip_batch_axis

# Each value of the result depends on the value at the same position in each input, after broadcasting.
ELEMENTWISE = (
    "Abs Acos Acosh Add AddN AddV2 AsString Asin Asinh Atan Atan2 Atanh BitwiseAnd BitwiseOr BitwiseXor Bucketize Cast Ceil"
    " CheckNumerics CheckNumericsV2 ClipByValue Cos Cosh DecodeBase64 Div DivNoNan Elu EncodeBase64 Erf Erfc Exp Expm1 Floor"
    " FloorDiv FloorMod Greater GreaterEqual Identity Inv Invert IsFinite IsInf IsNan LeakyRelu LeftShift Less LessEqual Log"
    " Log1p LogicalAnd LogicalNot LogicalOr Maximum Minimum Mod Mul MulNoNan Neg OnesLike Pow PreventGradient RealDiv"
    " Reciprocal RegexFullMatch RegexReplace Relu Relu6 RightShift Rint Round Rsqrt SelectV2 Selu Sigmoid Sign Sin Sinh"
    " Snapshot Softplus Softsign Sqrt Square SquaredDifference StaticRegexFullMatch StaticRegexReplace StopGradient StringJoin"
    " StringLength StringLower StringStrip StringToHashBucket StringToHashBucketFast StringToHashBucketStrong StringToNumber"
    " StringUpper Sub Substr Tan Tanh TruncateDiv TruncateMod UnicodeTranscode Xdivy Xlogy ZerosLike"
)
# The same, except that values are mixed along the last axis, which must not be the batch axis.
ALONG_LAST_AXIS = "AdjustHue AdjustSaturation BiasAdd DenseBincount HSVToRGB LogSoftmax RGBToHSV Softmax TopKV2"
# The first axis of the first input is the batch axis by definition; the other inputs are weights and sizes. DecodeRaw is not among
# them: the length of its results depends on the first sample.
OF_BATCHES = (
    "AvgPool AvgPool3D Conv2D Conv3D DecodeCSV DecodePaddedRaw DepthToSpace DepthwiseConv2dNative MaxPool MaxPool3D"
    " ResizeArea ResizeBicubic ResizeBilinear ResizeNearestNeighbor SpaceToDepth"
)
# These work along axes that an input names: the index of that input, and of the one with the samples.
ALONG_AXES = {
    "Any ArgMax ArgMin Cumprod Cumsum EuclideanNorm Max Mean Min Prod ReverseV2 Sum": (1, 0),
    "Roll SplitV": (2, 0),
    "Split": (0, 1),
}


def _is_fixed_and_dense(op: tf.Operation) -> bool:
    """Sparse and ragged features have other axes, and those of unknown length are padded to the longest of the batch."""
    fixed = all(tf.TensorShape(shape).is_fully_defined() for shape in op.get_attr("dense_shapes"))
    return fixed and not op.get_attr("sparse_types") and not op.get_attr("ragged_value_types")


# The first input holds the samples, and the others are constants: the condition for a per-sample result.
CONDITIONS: dict[str, Callable[[tf.Operation], object]] = {
    OF_BATCHES: lambda op: True,
    # The images of a batch are treated independently; the rows of one image are not.
    "AdjustContrastv2": lambda op: op.inputs[0].shape.rank == 4,
    "EnsureShape": lambda op: tf.TensorShape(op.get_attr("shape"))[0] is None,
    "MatMul": lambda op: not op.get_attr("transpose_a"),
    "OneHot": lambda op: skip_batch_axis(op.get_attr("axis"), op.inputs[0], new=True),  # -1 is a new last one
    "Pad PadV2 MirrorPad": lambda op: is_known(op, 1, lambda paddings: not paddings[0].any()),
    "ParseExampleV2": _is_fixed_and_dense,
    "Slice": lambda op: is_known(op, 1, lambda begin: begin[0] == 0) and is_known(op, 2, lambda size: size[0] == -1),
    # Without explicit axes, the batch axis of a shard of one sample is squeezed too.
    "Squeeze": lambda op: op.get_attr("squeeze_dims") and skip_batch_axis(op.get_attr("squeeze_dims"), op.inputs[0]),
    "Transpose": lambda op: is_known(op, 1, lambda order: order[0] == 0),
    "Unpack": lambda op: skip_batch_axis(op.get_attr("axis"), op.inputs[0]),
}
OTHERS: dict[str, Rule] = {
    "All": rules.all_true,
    "BatchMatMulV2 BatchMatMulV3": rules.batch_mat_mul,
    "BroadcastTo": rules.broadcast_to,
    "ConcatV2": rules.concat,
    "Equal NotEqual": rules.equal,
    "ExpandDims": rules.expand_dims,
    "Fill": lambda op, kinds: SAMPLES if kinds == [SHAPE, CONSTANT] else None,  # the same value for each sample
    "GatherV2": rules.gather,
    "LookupTableFindV2": lambda op, kinds: SAMPLES if kinds == [CONSTANT, SAMPLES, CONSTANT] else None,  # each sample is a key
    "Pack": rules.pack,
    "Reshape": rules.reshape,
    "ResourceGather": lambda op, kinds: SAMPLES if kinds == [CONSTANT, SAMPLES] and op.get_attr("batch_dims") == 0 else None,
    "Shape ShapeN": lambda op, kinds: SHAPE if set(kinds) == {SAMPLES} else None,
    "StridedSlice": rules.strided_slice,
    "Tile": rules.tile,
}


def _where(condition: Callable[[tf.Operation], object]) -> Rule:
    return lambda op, kinds: SAMPLES if only_first(kinds) and condition(op) else None


RULES: dict[str, Rule] = {
    name: rule
    for names, rule in {
        ELEMENTWISE: rules.elementwise,
        ALONG_LAST_AXIS: rules.along_last_axis,
        **{names: rules.along_axes(*indices) for names, indices in ALONG_AXES.items()},
        **{names: _where(condition) for names, condition in CONDITIONS.items()},
        **OTHERS,
    }.items()
    for name in names.split()
}
