"""Rules for operations that combine the elements at one position, after broadcasting."""

from tfdist.spmd.operands import Operands, UnknownError
from tfdist.spmd.placement import most_specific
from tfdist.spmd.rules.registry import ALL, broadcast, EITHER, FIRST, labels, rule, SECOND
from tfdist.spmd.signature import Signature


@rule("Add AddN AddV2 Sub", ALL)
@rule("Mul", EITHER)
@rule("Cast CheckNumerics DivNoNan MulNoNan Neg RealDiv", FIRST)
@rule("EluGrad LeakyReluGrad Relu6Grad ReluGrad SeluGrad SoftplusGrad SoftsignGrad", FIRST)
@rule("ReciprocalGrad RsqrtGrad SigmoidGrad SqrtGrad TanhGrad", SECOND)
@rule("SelectV2", [slice(1, 3)])
@rule(
    "Abs Acos Acosh Angle AsString Asin Asinh Atan Atan2 Atanh BesselI0 BesselI0e BesselI1 "
    "BesselI1e BitwiseAnd BitwiseOr BitwiseXor Bucketize Ceil ClipByValue Complex ComplexAbs Conj "
    "Cos Cosh DecodeBase64 Digamma Div Elu EncodeBase64 Equal Erf Erfc Erfinv Exp Expm1 Floor "
    "FloorDiv FloorMod Greater GreaterEqual Imag Inv Invert IsFinite IsInf IsNan LeakyRelu "
    "LeftShift Less LessEqual Lgamma Log Log1p LogicalAnd LogicalNot LogicalOr Maximum Minimum Mod "
    "Ndtri NotEqual OnesLike Polygamma Pow Real Reciprocal RegexFullMatch RegexReplace Relu Relu6 "
    "RightShift Rint Round Rsqrt Selu Sigmoid Sign Sin Sinh Softplus Softsign Sqrt Square "
    "SquaredDifference StaticRegexFullMatch StaticRegexReplace StringJoin StringLength StringLower "
    "StringStrip StringToHashBucket StringToHashBucketFast StringToHashBucketStrong StringToNumber "
    "StringUpper Substr Tan Tanh TruncateDiv TruncateMod UnicodeTranscode Xdivy Xlog1py Xlogy"
)
@rule("CheckNumericsV2 Igamma IgammaGradA NextAfter ZerosLike")
def _elementwise(op: Operands) -> Signature:
    shapes = [op.shape(index) for index in range(len(op))]
    rank = max(map(len, shapes))
    aligned = [(1,) * (rank - len(shape)) + shape for shape in shapes]
    result = []
    for dims in zip(*aligned, strict=True):
        # `==` of incompatible shapes is a scalar False.
        if len({dim for dim in dims if isinstance(dim, int) and dim != 1}) > 1:
            raise UnknownError
        result.append(most_specific([dim for dim in dims if dim != 1] or [1]))
    inputs = [broadcast(shape, rank) for shape in shapes]
    return Signature(inputs, [labels(rank)], shape=tuple(result))


@rule("Bitcast")
def _bitcast(op: Operands) -> Signature:
    if op.values[0].dtype.size != op.op.outputs[0].dtype.size:
        raise UnknownError
    return _elementwise(op)


@rule("Select", [slice(1, 3)])
def _select(op: Operands) -> Signature:
    # A vector of conditions selects along the first axis.
    return Signature([labels(op.rank(index)) for index in range(3)], [labels(op.rank(1))])


@rule("BiasAdd")
def _bias_add(op: Operands) -> Signature:
    axes = labels(op.rank())
    return Signature([axes, [_channel_axis(op)]], [axes])


@rule("BiasAddGrad", FIRST)
def _bias_add_gradient(op: Operands) -> Signature:
    return Signature([labels(op.rank())], [[_channel_axis(op)]])


def _channel_axis(op: Operands) -> int:
    return 1 if op.attr("data_format") == b"NCHW" else op.rank() - 1
