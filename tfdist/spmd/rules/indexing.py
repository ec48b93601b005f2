"""Rules for slices, lookups and scatters."""

from collections.abc import Hashable
from typing import NamedTuple

import tensorflow as tf

from tfdist.spmd.operands import integers, Operands, UnknownError
from tfdist.spmd.placement import add, are_equal, Batch, Dim, factor_of, Multiple, Shape
from tfdist.spmd.rules.registry import FIRST, labels, leading, rule, SECOND
from tfdist.spmd.rules.reshaping import rows_per_sample
from tfdist.spmd.signature import Signature


class _Range(NamedTuple):
    """The part of one axis that a slice with stride 1 takes.

    Attributes:
        axis: The axis of the input.
        position: The index of its bounds in the slice's arguments; None within an ellipsis.
    """

    axis: int
    position: int | None
    begin: Dim
    end: Dim
    is_full: bool


@rule("Slice", FIRST)
def _slice(op: Operands) -> Signature:
    ranges: list[_Range | None] = []
    for axis, dim in enumerate(op.shape()):
        begin = op.sizes(1)[axis]
        size = op.sizes(2)[axis]
        end = dim if size == -1 else add(begin, size)
        is_full = begin == 0 and (size == -1 or are_equal(size, dim))
        ranges.append(_Range(axis, axis, begin, end, is_full))
    signature = _sliced(op, ranges)
    if signature.shape is None:
        signature.shape = tuple(None if size == -1 else size for size in op.sizes(2))
    return signature


@rule("StridedSlice", FIRST)
def _strided_slice(op: Operands) -> Signature:
    return _sliced(op, _ranges(op, op.shape()))


def _sliced(op: Operands, ranges: list[_Range | None]) -> Signature:
    """Returns the signature of a slice.

    An axis can be sharded if the slice takes all of it, or takes whole blocks (see `Sharded`).
    """
    sharding = op.sharding()
    for taken in filter(None, ranges):
        if sharding is None or taken.is_full or taken.axis != sharding.axis:
            continue
        rows = rows_per_sample(op.shape()[taken.axis], sharding)
        blocks = _whole_blocks(taken, op.shape()[taken.axis], sharding.batch, rows)
        if rows and blocks:
            source, result, bounds = _labels(op, op.rank(), ranges, also=taken)
            length = Multiple(sharding.batch, rows * blocks)
            shape = tuple(length if label == taken.axis else None for label in result)
            return Signature([source], [result], {1: bounds, 2: bounds}, shape, blocks=blocks)
    source, result, bounds = _labels(op, op.rank(), ranges)
    return Signature([source], [result], {2: bounds})


@rule("StridedSliceGrad", [slice(4, 5)])
def _strided_slice_gradient(op: Operands) -> Signature:
    shape = op.sizes(0)
    ranges = _ranges(op, shape)
    sharding = op.sharding(4)
    taken = None if sharding is None else ranges[sharding.axis]
    blocks = None
    if sharding is not None and taken is not None and not taken.is_full:
        rows = rows_per_sample(op.shape(4)[sharding.axis], sharding)
        if rows and _whole_blocks(taken, shape[taken.axis], sharding.batch, rows):
            blocks = (factor_of(shape[taken.axis], sharding.batch) or 0) // rows
    source, result, bounds = _labels(op, len(shape), ranges, also=taken if blocks else None)
    sizes = {0: source, 1: bounds, 2: bounds}
    return Signature([[], [], [], [], result], [source], sizes, shape, blocks=blocks)


def _ranges(op: Operands, shape: Shape) -> list[_Range | None]:
    """Returns a `_Range` for each axis of a strided slice's result.

    The entry is None for a new axis, and for an axis whose stride may not be 1.
    """
    count = len(op.sizes(1))
    ellipsis = op.attr("ellipsis_mask") or 1 << count
    new_axes = op.attr("new_axis_mask") & ~ellipsis
    num_indexed = sum(not (ellipsis | new_axes) >> position & 1 for position in range(count))
    remaining = iter(range(len(shape)))

    ranges: list[_Range | None] = []
    for position in range(max(count, ellipsis.bit_length())):
        bit = 1 << position
        if ellipsis & bit:
            for _ in range(len(shape) - num_indexed):
                ranges.append(_Range(next(remaining), None, 0, None, is_full=True))
            continue
        if new_axes & bit:
            ranges.append(None)
            continue
        axis = next(remaining)
        if op.attr("shrink_axis_mask") & bit:
            continue
        is_open = bool(op.attr("end_mask") & bit)
        begin = 0 if op.attr("begin_mask") & bit else op.sizes(1)[position]
        end = shape[axis] if is_open else op.sizes(2)[position]
        is_full = begin == 0 and (is_open or are_equal(end, shape[axis]))
        is_dense = op.sizes(3)[position] == 1
        ranges.append(_Range(axis, position, begin, end, is_full) if is_dense else None)
    return ranges


def _labels(
    op: Operands, rank: int, ranges: list[_Range | None], also: _Range | None = None
) -> tuple[list[Hashable], list[Hashable], list[Hashable]]:
    """Returns the labels of a slice's input, result and bounds."""
    source: list[Hashable] = [None] * rank
    result: list[Hashable] = [None] * len(ranges)
    bounds: list[Hashable] = [None] * len(op.sizes(1))
    for index, taken in enumerate(ranges):
        if taken is not None and (taken.is_full or taken is also):
            source[taken.axis] = taken.axis
            result[index] = taken.axis
            if taken.position is not None:
                bounds[taken.position] = taken.axis
    return source, result, bounds


def _whole_blocks(taken: _Range, dim: Dim, batch: Batch, rows: int | None) -> int | None:
    """Returns how many blocks a range takes; None if it may cut through one."""
    begin, end, length = (factor_of(bound, batch) for bound in (taken.begin, taken.end, dim))
    if begin is None or end is None or length is None or not rows:
        return None
    if begin % rows or end % rows or length % rows or not 0 <= begin < end <= length:
        return None
    return (end - begin) // rows


@rule("GatherV2")
def _gather(op: Operands) -> Signature:
    (axis,) = op.axes(2, op.rank())
    batch_dims = op.attr("batch_dims")
    if batch_dims < 0:
        batch_dims += op.rank(1)
    table = labels(op.rank(), [axis])
    indices = [f"index {number}" for number in range(batch_dims, op.rank(1))]
    output = [*table[:axis], *indices, *table[axis + 1 :]]
    is_embedding = op.values[0].dtype.is_floating and not op.values[0].is_data
    return Signature([table, [*table[:batch_dims], *indices]], [output], is_costly=is_embedding)


@rule("ResourceGather")
def _embedding(op: Operands) -> Signature:
    rank = op.op.outputs[0].shape.rank
    if rank is None or op.attr("batch_dims"):
        raise UnknownError
    return Signature([[], labels(op.rank(1))], [leading(op.rank(1), rank)], is_costly=True)


@rule("LookupTableFindV2")
def _table_lookup(op: Operands) -> Signature:
    if op.rank(2) or op.op.outputs[0].shape.rank != op.rank(1):  # keys or values are vectors
        raise UnknownError
    return Signature([[], labels(op.rank(1))], [labels(op.rank(1))])


@rule("GatherNd")
def _gather_by_coordinates(op: Operands) -> Signature:
    (depth,) = integers(op.shape(1)[-1:])
    table = labels(op.rank(), range(depth))
    indices = [f"index {number}" for number in range(op.rank(1) - 1)]
    return Signature([table, indices], [[*indices, *table[depth:]]])


@rule("ScatterNd", SECOND)
def _scatter(op: Operands) -> Signature:
    if not op.values[1].dtype.is_numeric:
        raise UnknownError
    indices = labels(op.rank() - 1)
    return Signature([indices, indices], [[None] * len(op.sizes(2))], shape=op.sizes(2))


@rule("TensorScatterAdd")
def _scatter_into_zeros(op: Operands) -> Signature:
    # Any other initial value would be counted once for each replica.
    initial = tf.get_static_value(op.op.inputs[0])
    if initial is None or not op.values[0].dtype.is_numeric or initial.any():
        raise UnknownError
    indices = labels(op.rank(1) - 1)
    return Signature([[], indices, indices], [[None] * op.rank()], shape=op.shape())


@rule("UnsortedSegmentSum", FIRST)
def _segment_sum(op: Operands) -> Signature:
    data = labels(op.rank())
    count = op.rank(1)
    shape = (*op.sizes(2), *op.shape()[count:])
    return Signature([data, data[:count]], [[None, *data[count:]]], shape=shape)
