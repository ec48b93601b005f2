"""Rules for operations that rearrange, join or split axes."""

import functools
import math

from tfdist.spmd.operands import Operands, UnknownError
from tfdist.spmd.placement import (
    add,
    are_equal,
    as_multiple,
    Dim,
    divide,
    factor_of,
    most_specific,
    Multiple,
    product,
    Shape,
    Sharded,
    static_length,
)
from tfdist.spmd.rules.registry import ALL, FIRST, labels, leading, rule, SECOND
from tfdist.spmd.signature import Signature


@rule("Transpose", FIRST)
def _transpose(op: Operands) -> Signature:
    return Signature([labels(op.rank())], [op.axes(1, op.rank())])


@rule("ExpandDims", FIRST)
def _expand_dims(op: Operands) -> Signature:
    return _with_new_axis(op, op.constants(1)[0], 1)


@rule("Pack", ALL)
def _stack(op: Operands) -> Signature:
    return _with_new_axis(op, op.attr("axis"), len(op))


def _with_new_axis(op: Operands, axis: int, count: int) -> Signature:
    axis %= op.rank() + 1
    output = labels(op.rank())
    output.insert(axis, None)
    shape = tuple(count if label is None else None for label in output)
    return Signature([labels(op.rank())] * count, [output], shape=shape)


@rule("Squeeze Unpack", FIRST)
def _remove_axes(op: Operands) -> Signature:
    removed = op.attr("squeeze_dims") if op.type == "Squeeze" else [op.attr("axis")]
    if not removed:
        # Without axes, `Squeeze` removes every axis of length 1, which a shard may have where the
        # batch does not.
        raise UnknownError
    axes = labels(op.rank(), [axis % op.rank() for axis in removed])
    kept = [label for label in axes if label is not None]
    return Signature([axes], [kept] * len(op.op.outputs))


@rule("Reshape", FIRST)
def _reshape(op: Operands) -> Signature:
    shape, needs_check = _reshaped(op)
    rank = len(shape)
    sharding = op.sharding()
    source = op.values[0].shape
    if sharding is None and source and shape and are_equal(source[0], shape[0]):
        return Signature([[0]], [leading(1, rank)], {1: [0]}, shape)

    if sharding is not None and source is not None:
        for axis in range(rank):
            blocks = _blocks_after_reshape(source, sharding, shape, axis)
            if blocks is not None:
                output = [sharding.axis if other == axis else None for other in range(rank)]
                inputs = [labels(len(source))]
                return Signature(
                    inputs, [output], {1: output}, shape, blocks=blocks, needs_check=needs_check
                )
    return Signature([], [[None] * rank], shape=shape)


def _reshaped(op: Operands) -> tuple[Shape, bool]:
    """Returns the shape of a reshape's result, and whether a run-time check is needed.

    The check is needed if the -1 in the target shape is only assumed to be a multiple of the batch
    size.
    """
    sizes = op.sizes(1)
    if -1 not in sizes:
        return sizes, False
    source = op.values[0].shape
    others = [dim for dim in sizes if dim != -1]
    total = None if source is None else product(source)
    inferred = divide(total, product(others))
    needs_check = False

    sharding = op.sharding()
    keeps_first_axis = sizes[0] == -1 and sharding is not None and sharding.axis == 0
    if keeps_first_axis and isinstance(total, Multiple) and total.factor is None:
        # The size of a sample is dynamic, as with sequences of varying length.
        static_part = math.prod(dim for dim in op.shape() if isinstance(dim, int))
        if divide(static_part, product(others)) is not None:
            inferred = total
        elif product(others) is None and sharding is not None and sharding.blocks == 1:
            inferred = total
            needs_check = True
    return tuple(inferred if dim == -1 else dim for dim in sizes), needs_check


def _blocks_after_reshape(source: Shape, sharding: Sharded, shape: Shape, axis: int) -> int | None:
    """Returns the result's number of blocks if a reshape moves the samples to `axis`; else None.

    In memory, both tensors are laid out as (outer, samples, inner). A reshape keeps the samples
    apart if the outer sizes agree, or equivalently if the inner sizes do.
    """
    length = as_multiple(shape[axis], sharding.batch)
    if length is None:
        return None

    def size(*dims: Dim) -> int | None:
        return static_length(product(dims))

    blocks = divide(size(*source[: sharding.axis], sharding.blocks), size(*shape[:axis]))
    if blocks is None:
        rows = rows_per_sample(source[sharding.axis], sharding)
        inner = size(rows, *source[sharding.axis + 1 :])
        blocks = divide(size(length.factor, *shape[axis + 1 :]), inner)
    if not isinstance(blocks, int) or (blocks != 1 and not divide(length.factor, blocks)):
        return None
    return blocks


def rows_per_sample(dim: Dim, sharding: Sharded) -> int | None:
    """Returns how many consecutive rows of a sharded axis belong to a sample; None if unknown."""
    factor = factor_of(dim, sharding.batch)
    return factor // sharding.blocks if factor else None


@rule("ConcatV2", [slice(-1)])
def _concatenate(op: Operands) -> Signature:
    count = len(op) - 1
    rank = op.rank()
    (axis,) = op.axes(-1, rank)
    columns = list(zip(*map(op.shape, range(count)), strict=True))
    shape = [most_specific(dims) for dims in columns]
    shape[axis] = functools.reduce(add, columns[axis])

    blocks = _concatenated_blocks(op, axis)
    if blocks is None:
        axes = labels(rank, [axis])
    else:
        axes = [axis if other == axis else None for other in range(rank)]
    return Signature([axes] * count, [axes], shape=tuple(shape), blocks=blocks)


def _concatenated_blocks(op: Operands, axis: int) -> int | None:
    """Returns the number of blocks (see `Sharded`) in the result of a concatenation.

    Returns None unless the inputs are joined along the sharded axis of one batch, and have the same
    number of rows per sample.
    """
    shardings = [op.sharding(index) for index in range(len(op) - 1)]
    first = next(filter(None, shardings), None)
    if first is None:
        return None
    blocks = 0
    rows = set()
    for index, sharding in enumerate(shardings):
        sharding = sharding or Sharded(axis, first.batch)
        if sharding.axis != axis or sharding.batch != first.batch:
            return None
        rows.add(rows_per_sample(op.shape(index)[axis], sharding))
        blocks += sharding.blocks
    return blocks if len(rows) == 1 and None not in rows else None


@rule("Split", SECOND)
def _split(op: Operands) -> Signature:
    rank = op.rank(1)
    (axis,) = op.axes(0, rank)
    count = op.attr("num_split")
    shape = list(op.shape(1))
    shape[axis] = divide(shape[axis], count)
    axes = labels(rank, [axis])
    blocks = None
    sharding = op.sharding(1)
    if sharding is not None and sharding.axis == axis and sharding.blocks % count == 0:
        axes = labels(rank)
        blocks = sharding.blocks // count
    return Signature([[], axes], [axes] * count, shape=tuple(shape), blocks=blocks)


@rule("SplitV", FIRST)
def _split_by_sizes(op: Operands) -> Signature:
    axes = labels(op.rank(), op.axes(2, op.rank()))
    return Signature([axes], [axes] * op.attr("num_split"))


@rule("MirrorPad MirrorPadGrad Pad", FIRST)
@rule("PadV2")
def _pad(op: Operands) -> Signature:
    padded = [axis for axis, pair in enumerate(op.contents(1)) if list(pair) != [0, 0]]
    axes = labels(op.rank(), padded)
    return Signature([axes], [axes])


@rule("ReverseSequence")
def _reverse_sequence(op: Operands) -> Signature:
    axes = labels(op.rank(), [op.attr("seq_dim")])
    return Signature([axes, [op.attr("batch_dim")]], [axes], shape=op.shape())
