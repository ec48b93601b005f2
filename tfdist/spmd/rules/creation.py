"""Rules for operations that create or repeat values in a given shape."""

from tfdist.spmd.operands import Operands, UnknownError
from tfdist.spmd.placement import add, divide, Multiple, multiply
from tfdist.spmd.rules.registry import broadcast, labels, rule
from tfdist.spmd.signature import Signature


@rule("Fill")
@rule("RandomStandardNormal RandomUniform RandomUniformInt TruncatedNormal")
@rule("StatelessRandomNormalV2 StatelessRandomUniformIntV2 StatelessRandomUniformV2")
@rule("StatelessTruncatedNormalV2")
def _of_shape(op: Operands) -> Signature:
    axes = labels(len(op.sizes(0)))
    return Signature([], [axes], {0: axes}, op.sizes(0), is_random=op.type != "Fill")


@rule("Range")
def _range(op: Operands) -> Signature:
    """Infers the length of a range, but does not shard the operation.

    The range is computed in full, and sliced where needed.
    """
    (start,), (limit,), (delta,) = map(op.sizes, range(3))
    length = divide(add(limit, multiply(start, -1)), delta)
    if not isinstance(length, Multiple) or (length.factor or 0) <= 0:
        raise UnknownError
    return Signature([], [[None]], shape=(length,))


@rule("BroadcastTo")
def _broadcast_to(op: Operands) -> Signature:
    axes = labels(len(op.sizes(1)))
    return Signature([broadcast(op.shape(), len(axes))], [axes], {1: axes}, op.sizes(1))


@rule("Tile")
def _tile(op: Operands) -> Signature:
    multiples = op.sizes(1)
    shape = tuple(map(multiply, op.shape(), multiples))
    sharding = op.sharding()
    if sharding is not None:
        count = multiples[sharding.axis]
        if isinstance(count, int) and count > 1:
            axes = labels(op.rank())
            return Signature([axes], [axes], shape=shape, blocks=sharding.blocks * count)

    repeated = [axis for axis, count in enumerate(multiples) if count != 1]
    unchanged = [axis for axis, count in enumerate(multiples) if count == 1]
    # Repeating an axis of length 1 is a broadcast.
    tiled = [axis for axis in repeated if op.shape()[axis] != 1]
    rank = op.rank()
    sizes = {1: labels(rank, unchanged + tiled)}
    return Signature([labels(rank, repeated)], [labels(rank, tiled)], sizes, shape)


@rule("OneHot")
def _one_hot(op: Operands) -> Signature:
    axis = op.attr("axis") % (op.rank() + 1)
    output = labels(op.rank())
    output.insert(axis, None)
    shape = (*op.shape()[:axis], *op.sizes(1), *op.shape()[axis:])
    return Signature([labels(op.rank())], [output], shape=shape)
