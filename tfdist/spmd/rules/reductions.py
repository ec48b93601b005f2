"""Rules for operations that reduce, scan or normalize along some axes."""

from collections.abc import Hashable

from tfdist.spmd.operands import Operands, UnknownError
from tfdist.spmd.rules.registry import FIRST, labels, leading, rule
from tfdist.spmd.signature import Signature


@rule("Sum Mean", FIRST)
@rule("All Any Max Min Prod EuclideanNorm")
def _reduce(op: Operands) -> Signature:
    are_summed = op.values[1].broadcast_axes
    if op.type == "Sum" and are_summed is not None and not op.values[1].is_folded:
        return _undo_broadcast(op, are_summed)

    rank = op.rank()
    axes = op.axes(1, rank)
    # The mean of integers is rounded.
    is_rounded = op.type == "Mean" and not op.values[0].dtype.is_floating
    inputs = labels(rank, axes if is_rounded or op.type == "EuclideanNorm" else ())
    if not op.attr("keep_dims"):
        kept = [axis for axis in range(rank) if axis not in axes]
        return Signature([inputs], [kept], reduction=op.type)
    shape = tuple(1 if axis in axes else dim for axis, dim in enumerate(op.shape()))
    return Signature([inputs], [labels(rank, axes)], shape=shape, reduction=op.type)


def _undo_broadcast(op: Operands, are_summed: tuple[bool | None, ...]) -> Signature:
    """Returns the signature of the sum in the gradient of a broadcast.

    For some axes it is known only at run time whether they are summed. Those axes are not sharded.
    """
    if any(consumer.type != "Reshape" for consumer in op.op.outputs[0].consumers()):
        raise UnknownError
    dynamic = [axis for axis, is_summed in enumerate(are_summed) if is_summed is None]
    summed = [axis for axis, is_summed in enumerate(are_summed) if is_summed]
    rank = op.rank()
    return Signature([labels(rank, dynamic)], [labels(rank, dynamic + summed)], keeps_dims=True)


@rule("L2Loss")
def _sum_of_squares(op: Operands) -> Signature:
    return Signature([labels(op.rank())], [[]])


@rule("ArgMax ArgMin")
def _position_of_extremum(op: Operands) -> Signature:
    axes = labels(op.rank(), op.axes(1, op.rank()))
    return Signature([axes], [[label for label in axes if label is not None]])


@rule("Cumsum ReverseV2 Roll", FIRST)
@rule("Cumprod CumulativeLogsumexp")
def _along_axes(op: Operands) -> Signature:
    axes = labels(op.rank(), op.axes(-1, op.rank()))
    return Signature([axes], [axes], shape=op.shape())


@rule("AdjustHue AdjustSaturation FFT HSVToRGB IFFT LogSoftmax RGBToHSV Softmax")
def _along_last_axis(op: Operands) -> Signature:
    axes = leading(op.rank() - 1, op.rank())
    return Signature([axes], [axes], shape=op.shape())


@rule("IRFFT RFFT TopKV2")
def _resizing_last_axis(op: Operands) -> Signature:
    axes = leading(op.rank() - 1, op.rank())
    return Signature([axes], [axes] * len(op.op.outputs))


@rule("Bincount")
def _count(op: Operands) -> Signature:
    axes = labels(op.rank())
    # Empty weights mean all ones, and weights of dynamic length may turn out to be empty.
    if 0 not in op.shape(2) and not op.values[2].has_batch_axis:
        raise UnknownError
    return Signature([axes, [], [] if 0 in op.shape(2) else axes], [[None]], shape=op.sizes(1))


@rule("DenseBincount")
def _count_in_rows(op: Operands) -> Signature:
    if op.rank() == 1 and not op.attr("binary_output"):
        return _count(op)
    if op.rank() != 2:
        raise UnknownError
    weights: list[Hashable] = [0, None] if op.rank(2) == 2 else []
    return Signature([[0, None], [], weights], [[0, None]])
