"""Rules for neural network and image kernels, which have a batch axis by definition."""

from collections.abc import Hashable, Sequence

from tfdist.spmd.operands import Operands, UnknownError
from tfdist.spmd.placement import divide, multiply, product
from tfdist.spmd.rules.registry import leading, rule
from tfdist.spmd.signature import Labels, Signature


def _batched(
    types: str, inputs: Sequence[int], *, size: int | None = None, is_costly: bool = False
) -> None:
    """Registers the rule for kernels that have the samples on axis 0 of their output.

    `inputs` lists the indices of the inputs that also have the samples on axis 0. `size` is the
    index of the input that holds the output's shape, if there is one.
    """

    @rule(types)
    def signature(op: Operands) -> Signature:
        axes = [[0] if index in inputs else [] for index in range(len(op))]
        result = Signature(axes, [leading(1, op.rank(inputs[0]))], is_costly=is_costly)
        if size is not None and len(op.sizes(size)) == op.rank(inputs[0]):
            result.sizes = {size: [0]}
            result.shape = op.sizes(size)
        return result


_batched("Conv2D Conv3D DepthwiseConv2dNative", [0], is_costly=True)
_batched(
    "Conv2DBackpropInput Conv3DBackpropInputV2 DepthwiseConv2dNativeBackpropInput",
    [2],
    size=0,
    is_costly=True,
)
_batched(
    "AvgPool AvgPool3D DepthToSpace ExtractImagePatches ExtractVolumePatches LRN MaxPool MaxPool3D "
    "ResizeArea ResizeBicubic ResizeBilinear ResizeNearestNeighbor ResizeNearestNeighborGrad "
    "ScaleAndTranslate SpaceToDepth",
    [0],
)
_batched("AvgPool3DGrad AvgPoolGrad", [1], size=0)
_batched("ResizeBicubicGrad ResizeBilinearGrad ScaleAndTranslateGrad", [0, 1])
_batched("InTopKV2 LowerBound UpperBound", [1, 0])
_batched("LRNGrad MaxPool3DGrad MaxPoolGrad MaxPoolGradGrad", [0, 1, 2])


@rule("Conv2DBackpropFilter Conv3DBackpropFilterV2 DepthwiseConv2dNativeBackpropFilter")
def _filter_gradient(op: Operands) -> Signature:
    return Signature([[0], [], [0]], [[None] * op.rank()], shape=op.sizes(1), is_costly=True)


@rule("AdjustContrastv2")
def _contrast(op: Operands) -> Signature:
    axes = leading(op.rank() - 3, op.rank())
    return Signature([axes], [axes])


@rule("ImageProjectiveTransformV3")
def _transform_images(op: Operands) -> Signature:
    transforms = [] if op.shape(1)[0] == 1 else [0]
    return Signature([[0], transforms], [leading(1, 4)])


@rule("SoftmaxCrossEntropyWithLogits SparseSoftmaxCrossEntropyWithLogits")
def _cross_entropy(op: Operands) -> Signature:
    may_broadcast = op.type == "SoftmaxCrossEntropyWithLogits"
    if may_broadcast and any(op.rank(index) != 2 or op.shape(index)[0] == 1 for index in (0, 1)):
        raise UnknownError
    return Signature([[0], [0]], [[0], [0, None]], shape=(None, op.shape()[1]))


@rule("FusedBatchNormV3")
def _batch_normalization(op: Operands) -> Signature:
    if _has_samples_as_channels(op, 0):
        axes = [1 if axis == 1 else None for axis in range(op.rank())]
        moving = [] if op.shape(3) == (0,) else [1]
        outputs: list[Labels] = [axes, [1], [1], [1], [1], []]
        return Signature([axes, [1], [1], moving, moving], outputs, reduction="PerReplica")

    # Synchronized batch normalization is never fused.
    statistics: list[list[Hashable]] = [[]] * 5
    outputs = [leading(1, op.rank()), *statistics]
    is_training = bool(op.attr("is_training"))
    return Signature([[0]], outputs, reduction="PerReplica", has_statistics=is_training)


@rule("FusedBatchNormGradV3")
def _batch_normalization_gradient(op: Operands) -> Signature:
    if _has_samples_as_channels(op, 1):
        axes = [1 if axis == 1 else None for axis in range(op.rank(1))]
        return Signature([axes, axes, [1], [1], [1]], [axes, [1], [1], [], []])

    is_training = bool(op.attr("is_training"))
    if is_training and op.sharding(1) is None:  # the statistics were global
        raise UnknownError
    outputs = [leading(1, op.rank()), [], [], [], []]
    return Signature([[0], [0]], outputs, has_statistics=is_training)


def _has_samples_as_channels(op: Operands, index: int) -> bool:
    """Returns whether each sample has its own statistics, as in Keras 2's layer normalization."""
    sharding = op.sharding(index)
    if sharding is None or not op.attr("is_training"):
        return False
    return sharding.axis == 1 and bool(op.attr("data_format") == b"NCHW")


@rule("CudnnRNNV3")
def _recurrent(op: Operands) -> Signature:
    axes, cell = _recurrent_axes(op)
    # The last outputs are workspaces for the backward pass.
    outputs = [axes, axes, cell, [], []]
    return Signature([axes, axes, cell, [], [0]], outputs, reduction="PerReplica", is_costly=True)


@rule("CudnnRNNBackpropV3")
def _recurrent_gradient(op: Operands) -> Signature:
    axes, cell = _recurrent_axes(op)
    if op.sharding(5) is None:  # the workspaces are those of the global batch
        raise UnknownError
    tensors = [axes, axes, cell]
    return Signature([*tensors, [], [0], *tensors, *tensors], [*tensors, []], is_costly=True)


def _recurrent_axes(op: Operands) -> tuple[list[Hashable], list[Hashable]]:
    """Returns the labels of sequences and hidden states, and those of cell states."""
    axes: list[Hashable] = [None, 0, None] if op.attr("time_major") else [0, None, None]
    return axes, axes if op.attr("rnn_mode") == b"lstm" else []


@rule("BatchToSpaceND SpaceToBatchND")
def _space_and_batch(op: Operands) -> Signature:
    """Labels the operations around a dilated convolution, which move pixels to the batch axis."""
    sharding = op.sharding()
    if sharding is None:
        raise UnknownError
    change = multiply if op.type == "SpaceToBatchND" else divide
    count = product(op.constants(1))
    blocks = change(sharding.blocks, count)
    if not isinstance(blocks, int):
        raise UnknownError
    shape = (change(op.shape()[0], count), *[None] * (op.rank() - 1))
    return Signature([[0]], [leading(1, op.rank())], shape=shape, blocks=blocks)
