"""A case for each sharding rule, and one for each linearity that a rule declares.

A case is a function of one array with values between 0.1 and 0.9. It names the operation types that
must run on shards in its forward or backward pass. The cases of a group are traced together.
"""

import dataclasses
import functools

import numpy as np
import tensorflow as tf

raw = tf.raw_ops


@dataclasses.dataclass
class Group:
    sample_shape: tuple[int, ...]
    types: set[str] = dataclasses.field(default_factory=set)
    functions: list = dataclasses.field(default_factory=list)

    def add(self, types, function):
        self.types.update(types.split())
        self.functions.append(function)

    def add_raw(self, types, function):
        """Adds `function(op, x)` for each type, where `op` creates an operation of that type."""
        for op_type in types.split():
            self.add(op_type, functools.partial(function, operation(op_type)))

    def run(self, x):
        return [function(x) for function in self.functions]


GROUPS = {}


def new_group(name, *sample_shape):
    GROUPS[name] = Group(sample_shape)
    return GROUPS[name]


def operation(op_type):
    """Returns the function of `tf.raw_ops`, in the form that takes positional arguments."""
    return getattr(raw, op_type).__wrapped__


def constant(*shape):
    return tf.constant(np.random.default_rng(1).uniform(0.1, 0.9, shape), tf.float32)


def ints(x, limit=9):
    return tf.cast(x * limit, tf.int32)


def text(x):
    return tf.as_string(ints(x, 30))


def complex_of(x):
    return tf.complex(x, x * x)


def frozen(x):
    """Keeps the tape away from an operation that has no gradient."""
    return tf.stop_gradient(x)


def gradient_of(function, x):
    with tf.GradientTape() as tape:
        tape.watch(x)
        y = tf.square(function(x))
    return tape.gradient(y, x)


@functools.cache
def embeddings():
    with tf.init_scope():
        return tf.Variable(constant(9, 2))


@functools.cache
def table():
    with tf.init_scope():
        initializer = tf.lookup.KeyValueTensorInitializer([1, 3, 5], [7, 8, 9])
        return tf.lookup.StaticHashTable(initializer, -1)


def parse_examples(x):
    records = []
    for number in range(9):
        example = tf.train.Example()
        example.features.feature["a"].int64_list.value.extend([number, 1])
        records.append(example.SerializeToString())
    features = {"a": tf.io.FixedLenFeature([2], tf.int64)}
    return tf.io.parse_example(tf.gather(records, ints(x[:, 0])), features)


def positive_definite(x):
    return 0.2 * (x + tf.linalg.matrix_transpose(x)) + [[1.0, 0.0], [0.0, 2.0]]


group = new_group("activations", 3)
for name in "Elu LeakyRelu Relu Relu6 Selu Sigmoid Softplus Softsign Tanh".split():
    group.add_raw(name, lambda op, x: op(x - 0.5))
    group.types.add(f"{name}Grad")
# Some versions of TensorFlow differentiate without these kernels.
group.add_raw("EluGrad SeluGrad SoftplusGrad", lambda op, x: op(x, x - 0.5))
group.add_raw("LogSoftmax Softmax", lambda op, x: op(x))

group = new_group("unary", 3)
group.add_raw(
    "Abs Acos Asin Asinh Atan Atanh BesselI0 BesselI0e BesselI1 BesselI1e Cos Cosh Erf Erfc "
    "Erfinv Exp Expm1 Log1p Ndtri Neg Sin Sinh Square Tan",
    lambda op, x: op(x),
)
group.add_raw("Acosh Digamma Inv Lgamma Log Reciprocal Rsqrt Sqrt", lambda op, x: op(x + 1))
group.types.update(["Polygamma", "ReciprocalGrad", "RsqrtGrad", "SqrtGrad"])
group.add_raw("Ceil Floor OnesLike Rint Round Sign ZerosLike", lambda op, x: op(4 * x - 2))
group.add_raw("CheckNumerics CheckNumericsV2", lambda op, x: op(x, "x"))

group = new_group("binary", 3)
group.add_raw(
    "Add AddV2 Atan2 Div DivNoNan FloorDiv FloorMod Igamma Maximum Minimum Mul MulNoNan NextAfter "
    "Pow RealDiv SquaredDifference Sub Xdivy Xlog1py Xlogy",
    lambda op, x: op(x, constant(1, 3) + 0.2),
)
group.types.add("IgammaGradA")
group.add("AddN", lambda x: tf.add_n([x, x * x]))
group.add("ClipByValue", lambda x: operation("ClipByValue")(frozen(x), 0.3, 0.6))
group.add("Select", lambda x: operation("Select")(x[:, 0] > 0.5, x, -x))
group.add("SelectV2", lambda x: tf.where(x > 0.5, x, constant(3)))

group = new_group("integers", 3)
group.add_raw(
    "BitwiseAnd BitwiseOr BitwiseXor Equal Greater GreaterEqual LeftShift Less LessEqual Mod "
    "NotEqual RightShift TruncateDiv TruncateMod",
    lambda op, x: op(ints(x), [1, 2, 3]),
)
group.add_raw("IsFinite IsInf IsNan", lambda op, x: op(tf.math.log(tf.floor(4 * x - 1))))
group.add_raw("LogicalAnd LogicalOr", lambda op, x: op(x > 0.5, [True, False, True]))
group.add("LogicalNot", lambda x: ~(x > 0.5))
group.add("Cast Invert", lambda x: ~ints(x))
group.add("Bitcast", lambda x: tf.bitcast(x, tf.int32))
group.add_raw("Bucketize", lambda op, x: op(x, [0.3, 0.6]))
group.add_raw(
    "Bincount DenseBincount",
    lambda op, x: [op(ints(tf.reshape(x, [-1])), 9, w) for w in ([], frozen(tf.reshape(x, [-1])))],
)
group.add_raw("DenseBincount", lambda op, x: [op(ints(x), 9, frozen(x)), op(ints(x), 9, [])])
group.add_raw("InTopKV2", lambda op, x: op(x, ints(x[:, 0], 3), 1))
group.add_raw("LowerBound UpperBound", lambda op, x: op(tf.cumsum(x, 1), 2 * x))
group.add("OneHot", lambda x: [tf.one_hot(ints(x), 9), tf.one_hot(ints(x), 9, axis=0)])
group.add("LookupTableFindV2", lambda x: table().lookup(ints(x)))

group = new_group("strings", 2)
group.add_raw(
    "StringLength StringLower StringStrip StringToNumber StringUpper", lambda op, x: op(text(x))
)
group.add_raw("RegexFullMatch StaticRegexFullMatch", lambda op, x: op(text(x), "1."))
group.add_raw("RegexReplace StaticRegexReplace", lambda op, x: op(text(x), "1", "a"))
group.add_raw("StringToHashBucket StringToHashBucketFast", lambda op, x: op(text(x), 7))
group.add_raw("StringToHashBucketStrong", lambda op, x: op(text(x), 7, [1, 2]))
group.add_raw("Substr", lambda op, x: op(text(x), 0, 1))
group.add_raw("UnicodeTranscode", lambda op, x: op(text(x), "UTF-8", "UTF-16-BE"))
group.add("AsString StringJoin", lambda x: tf.strings.join([text(x), "a"]))
group.add("DecodeBase64 EncodeBase64", lambda x: tf.io.decode_base64(tf.io.encode_base64(text(x))))
group.add("DecodeCSV", lambda x: tf.io.decode_csv(text(x) + ",", [[0], [7]]))
group.add("DecodePaddedRaw", lambda x: tf.io.decode_raw(text(x), tf.uint8, fixed_length=3))
group.add("ParseExampleV2", parse_examples)

group = new_group("complex", 2, 4)
group.add("Complex", complex_of)
group.add_raw(
    "Angle ComplexAbs Conj FFT FFT2D IFFT IFFT2D Imag Real", lambda op, x: op(complex_of(x))
)
group.add("IRFFT RFFT", lambda x: tf.signal.irfft(tf.signal.rfft(x)))
group.add("IRFFT2D RFFT2D", lambda x: tf.signal.irfft2d(tf.signal.rfft2d(x)))

group = new_group("reductions", 3)
group.add_raw("Max Mean Min Sum", lambda op, x: [op(x, 0), op(x, -1, True)])
group.add_raw("All Any", lambda op, x: [op(x > 0.4, 0), op(x > 0.4, 1)])
group.add_raw("L2Loss", lambda op, x: op(x))

group = new_group("scans", 3)
group.add_raw(
    "ArgMax ArgMin Cumprod Cumsum CumulativeLogsumexp EuclideanNorm Prod",
    lambda op, x: [op(x, 0), op(x, -1)],
)
group.add("Mean", lambda x: [tf.reduce_mean(ints(x), 0), tf.reduce_mean(ints(x), 1)])
group.add("ReverseV2", lambda x: [tf.reverse(x, [0]), tf.reverse(x, [1])])
group.add("Roll", lambda x: [tf.roll(x, 1, 0), tf.roll(x, 1, 1)])
group.add("TopKV2", lambda x: tf.math.top_k(x, 2))

group = new_group("reshaping", 2, 3)
group.add("Transpose", lambda x: tf.transpose(x, [1, 2, 0]))
group.add("ExpandDims Squeeze", lambda x: tf.squeeze(tf.expand_dims(x, 0), 0))
group.add("Pack Unpack", lambda x: tf.stack(tf.unstack(x, axis=1)))
group.add("Reshape", lambda x: tf.reshape(x, [-1, 2]))
group.add("ConcatV2 Split", lambda x: tf.concat(tf.split(x, 2, 1), 2))
group.add("SplitV", lambda x: tf.split(x, [1, 2], 2))
PADDINGS = [[0, 0], [1, 0], [0, 1]]
group.add("Pad", lambda x: tf.pad(x, PADDINGS))
group.add("PadV2", lambda x: tf.pad(x, PADDINGS, constant_values=2))
group.add("MirrorPad MirrorPadGrad", lambda x: tf.pad(x, PADDINGS, "REFLECT"))
group.add("ReverseSequence", lambda x: tf.reverse_sequence(x, ints(x[:, 0, 0], 4), 2))
group.add("Fill", lambda x: x * tf.fill(tf.shape(x), 2.0))
group.add("BroadcastTo", lambda x: tf.broadcast_to(x, [2, tf.shape(x)[0], 2, 3]))
group.add("Tile", lambda x: tf.tile(x, [1, 2, 1]))

group = new_group("indexing", 3)
group.add("Slice", lambda x: tf.slice(x, [0, 1], [-1, 2]))
group.add("StridedSlice StridedSliceGrad", lambda x: x[None, ..., ::2])
group.add("GatherV2", lambda x: tf.gather(x, [2, 0], axis=1))
group.add("GatherV2", lambda x: tf.gather(x, ints(x, 3), batch_dims=1))
group.add("ResourceGather", lambda x: tf.gather(embeddings(), ints(x)))
group.add("GatherNd", lambda x: tf.gather_nd(constant(9, 9, 2), ints(x[:, :2])))
group.add_raw(
    "TensorScatterAdd",
    lambda op, x: [op(fill([3, 3]), ints(x[:, :1], 3), x) for fill in (tf.zeros, tf.ones)],
)
group.add("ScatterNd", lambda x: tf.scatter_nd(ints(x[:, :1], 3), x, [3, 3]))
group.add_raw("UnsortedSegmentSum", lambda op, x: op(x, ints(x[:, 0], 3), 3))

group = new_group("products", 2, 3)
group.add("MatMul", lambda x: tf.matmul(x[:, 0], x[:, 1], transpose_a=True))
group.add_raw("BatchMatMulV2", lambda op, x: op(x, constant(1, 3, 2)))
group.add_raw("BatchMatMulV3", lambda op, x: op(x, x, tf.float32, adj_y=True))
group.add("Einsum", lambda x: [tf.einsum("...i,...i->...", x, x), tf.einsum("bij,bik->jk", x, x)])
group.add("BiasAdd BiasAddGrad", lambda x: tf.nn.bias_add(x, tf.reduce_mean(x, [0, 1])))
group.add_raw("SoftmaxCrossEntropyWithLogits", lambda op, x: op(x[:, 0], x[:, 1])[0])
group.add_raw(
    "SparseSoftmaxCrossEntropyWithLogits", lambda op, x: op(x[:, 0], ints(x[:, 1, 0], 3))[0]
)
group.add_raw("Cross", lambda op, x: op(x, x * x))

group = new_group("matrices", 2, 2)
group.add_raw(
    "Cholesky LogMatrixDeterminant MatrixDeterminant MatrixInverse Qr SelfAdjointEigV2 Svd",
    lambda op, x: op(positive_definite(x)),
)
group.add("Svd", lambda x: tf.linalg.svd(x, compute_uv=False))
group.add_raw("MatrixSolve MatrixTriangularSolve", lambda op, x: op(positive_definite(x), x))
group.add("MatrixBandPart", lambda x: tf.linalg.band_part(x, 0, -1))
group.add("MatrixDiagPartV3 MatrixDiagV3", lambda x: tf.linalg.diag(tf.linalg.diag_part(x)))
group.add("MatrixSetDiagV3", lambda x: tf.linalg.set_diag(x, x[:, 0]))


def kernel(x, *shape):
    """Returns weights that depend on the input, so that their gradient is part of the input's."""
    return constant(*shape) * tf.reduce_mean(x)


def max_pool(x):
    return tf.nn.max_pool2d(x, 2, 2, "VALID")


def frozen_batch_norm(x):
    arguments = [x, kernel(x, 2), kernel(x, 2), constant(2), constant(2)]
    return operation("FusedBatchNormV3")(*arguments, is_training=False)[0]


group = new_group("convolutions", 4, 4, 2)
group.add(
    "Conv2D Conv2DBackpropFilter Conv2DBackpropInput",
    lambda x: tf.nn.conv2d(x, kernel(x, 2, 2, 2, 1), 1, "SAME"),
)
group.add(
    "DepthwiseConv2dNative DepthwiseConv2dNativeBackpropFilter DepthwiseConv2dNativeBackpropInput",
    lambda x: tf.nn.depthwise_conv2d(x, kernel(x, 2, 2, 2, 1), [1] * 4, "SAME"),
)
group.add("AvgPool AvgPoolGrad", lambda x: tf.nn.avg_pool2d(x, 2, 2, "VALID"))
group.add("MaxPool MaxPoolGrad MaxPoolGradGrad", lambda x: gradient_of(max_pool, x))
group.add("LRN LRNGrad", tf.nn.local_response_normalization)
group.add("DepthToSpace SpaceToDepth", lambda x: tf.nn.space_to_depth(x, 2))
group.add("BatchToSpaceND SpaceToBatchND", lambda x: tf.space_to_batch(x, [2], [[0, 0]]))
group.add("FusedBatchNormGradV3 FusedBatchNormV3", frozen_batch_norm)


def fused_layer_norm(x):
    """Normalizes the last axis as Keras 2 does."""
    shape = tf.shape(x)
    rows = tf.reduce_prod(shape[:2])
    channels = tf.reshape(x, [1, rows, tf.reduce_prod(shape[2:]), 1])
    normalized, _, _ = tf.compat.v1.nn.fused_batch_norm(
        channels, tf.ones([rows]), tf.zeros([rows]), data_format="NCHW"
    )
    return tf.reshape(normalized, shape)


group = new_group("layer_normalization", 2, 6)
group.add("FusedBatchNormGradV3 FusedBatchNormV3", fused_layer_norm)

group = new_group("volumes", 3, 2, 2, 1)
group.add(
    "Conv3D Conv3DBackpropFilterV2 Conv3DBackpropInputV2",
    lambda x: tf.nn.conv3d(x, kernel(x, 2, 2, 2, 1, 2), [1] * 5, "SAME"),
)
group.add_raw(
    "AvgPool3D ExtractVolumePatches MaxPool3D",
    lambda op, x: op(x, [1, 2, 2, 2, 1], [1] * 5, "VALID"),
)
group.types.update(["AvgPool3DGrad", "MaxPool3DGrad"])


def shift_images(x):
    transform = operation("ImageProjectiveTransformV3")
    common = tf.constant([[1, 0, 0.5, 0, 1, 0, 0, 0]])
    per_sample = common + 0.1 * frozen(x[:, 0, 0, :1])
    return [transform(x, matrix, [3, 3], 0.0, "BILINEAR") for matrix in (common, per_sample)]


group = new_group("images", 3, 3, 3)
for name in ["ResizeBicubic", "ResizeBilinear", "ResizeNearestNeighbor"]:
    group.add_raw(name, lambda op, x: op(x, [4, 2]))
    group.types.add(f"{name}Grad")
group.add_raw("ResizeArea", lambda op, x: op(frozen(x), [2, 2]))
group.add(
    "ScaleAndTranslate ScaleAndTranslateGrad", lambda x: tf.image.resize(x, [2, 2], "gaussian")
)
group.add_raw("AdjustContrastv2 AdjustHue AdjustSaturation", lambda op, x: op(frozen(x), 0.3))
group.add_raw("HSVToRGB RGBToHSV", lambda op, x: op(frozen(x)))
group.add_raw("ExtractImagePatches", lambda op, x: op(x, [1, 2, 2, 1], [1] * 4, [1] * 4, "VALID"))
group.add("ImageProjectiveTransformV3", shift_images)

# Functions of a shape and a seed, whose numbers have a mean of 0 and a deviation close to 1.
DRAWS = {
    "RandomStandardNormal": lambda shape, seed: tf.random.normal(shape, seed=1),
    "RandomUniform": lambda shape, seed: tf.random.uniform(shape, -1.7, 1.7, seed=1),
    "RandomUniformInt": lambda shape, seed: tf.random.uniform(shape, -1, 2, tf.int32, seed=1),
    "TruncatedNormal": lambda shape, seed: tf.random.truncated_normal(shape, seed=1),
    "StatelessRandomNormalV2": tf.random.stateless_normal,
    "StatelessRandomUniformV2": lambda *args: tf.random.stateless_uniform(*args, -1.7, 1.7),
    "StatelessRandomUniformIntV2": lambda *args: tf.random.stateless_uniform(
        *args, -1, 2, tf.int32
    ),
    "StatelessTruncatedNormalV2": tf.random.stateless_truncated_normal,
}

# Functions of a partial sum with shape (2, 2), by operation type.
LINEAR = {}


def linear(types, function):
    for op_type in types.split():
        LINEAR[op_type] = functools.partial(function, operation(op_type))


def other():
    return constant(2, 2) - 0.4


linear("Add AddV2 BatchMatMulV2 MatMul Mul Sub", lambda op, s: [op(s, other()), op(other(), s)])
linear("BatchMatMulV3", lambda op, s: [op(s, other(), s.dtype), op(other(), s, s.dtype)])
linear("Einsum", lambda op, s: [op([s, other()], "ij,jk->ik"), op([other(), s], "ij,ij->i")])
linear("AddN Pack", lambda op, s: op([s, other(), s]))
linear("ConcatV2", lambda op, s: op([s, other()], 0))
linear(
    "DivNoNan EluGrad LeakyReluGrad MulNoNan RealDiv Relu6Grad ReluGrad SeluGrad SoftplusGrad "
    "SoftsignGrad",
    lambda op, s: op(s, other()),
)
linear("ReciprocalGrad RsqrtGrad SigmoidGrad SqrtGrad TanhGrad", lambda op, s: op(other(), s))
linear("Select SelectV2", lambda op, s: [op(other() > 0, s, other()), op(other() > 0, other(), s)])
linear("BiasAddGrad Neg", lambda op, s: op(s))
linear("Cast", lambda op, s: op(s, tf.float64))
linear("CheckNumerics", lambda op, s: op(s, "s"))
linear("Cumsum ExpandDims Mean Sum", lambda op, s: op(s, 0))
linear("ReverseV2 Transpose", lambda op, s: op(s, [1, 0]))
linear("Roll", lambda op, s: op(s, 1, 0))
linear("Reshape", lambda op, s: op(s, [4]))
linear("Squeeze", lambda op, s: op(s[None]))
linear("Unpack", lambda op, s: op(s, 2))
linear("Split", lambda op, s: op(0, s, 2))
linear("SplitV", lambda op, s: op(s, [1, 1], 0, 2))
linear("Pad", lambda op, s: op(s, [[1, 0], [0, 1]]))
# A sum is reduced before a mirror padding that makes it larger.
linear("MirrorPad", lambda op, s: op(s, [[0, 0], [0, 0]], "SYMMETRIC"))
linear("MirrorPadGrad", lambda op, s: op(s, [[1, 0], [0, 0]], "SYMMETRIC"))
linear("Slice", lambda op, s: op(s, [1, 0], [1, 2]))
linear("StridedSlice", lambda op, s: op(s, [1], [2], [1]))
linear("StridedSliceGrad", lambda op, s: op([3, 2], [1], [3], [1], s))
linear("ScatterNd", lambda op, s: op([[1], [1]], s, [2, 2]))
linear("UnsortedSegmentSum", lambda op, s: op(s, [2, 0], 3))
