"""What a tensor can be to the rows of a batch, and rules for ops: what their results are, or None where that is not known."""

import enum
from collections.abc import Callable
from typing import Any

import numpy as np
import tensorflow as tf


class Kind(enum.Enum):
    """What a tensor is to the rows of a batch. The lengths of all axes but that of the rows are the same for each part of it."""

    CONSTANT = "the same for every part of the batch"
    ROWS = "axis 0 is that of the rows, and each row depends on the same row of the batch alone"
    COUNT = "the number of rows, a scalar"
    SHAPE = "a vector: the number of rows, then constants"
    ALL = "whether something is true of every row"


CONSTANT, ROWS, COUNT, SHAPE, ALL = Kind
Rule = Callable[[Any, list[Kind]], Kind | None]

# What rules ask of an op --------------------------------------------------------------------------------------------------------


def only_first(kinds: list[Kind]) -> bool:
    """Whether the first input has the rows, and the others are constants."""
    return kinds[0] is ROWS and set(kinds[1:]) <= {CONSTANT}


def is_known(op: Any, place: int, condition: Callable[[Any], Any]) -> bool:
    """Whether the value of an input is known without a run, and meets a condition."""
    value = tf.get_static_value(op.inputs[place])
    return value is not None and bool(condition(value))


def leave_rows(axes: Any, tensor: Any, *, new: bool = False) -> bool:
    """Whether each of these axes is one of a tensor, and none is that of the rows; `new`: it has one axis more then."""
    if axes is None or tensor.shape.rank is None:
        return axes is not None and all(axis > 0 for axis in np.ravel(axes))
    rank = tensor.shape.rank + new
    return all(0 < axis < rank or 0 < axis + rank < rank for axis in np.ravel(axes))


def _broadcasts_rows(op: Any, kinds: list[Kind]) -> bool:
    """Whether each row meets the same row of other inputs, and constants that are the same for each row."""
    if not set(kinds) <= {ROWS, CONSTANT}:
        return False
    ranks = [tensor.shape.rank for tensor, kind in zip(op.inputs, kinds, strict=True) if kind is ROWS]
    constants = [tensor.shape for tensor, kind in zip(op.inputs, kinds, strict=True) if kind is CONSTANT]
    aligned = len(ranks) == 1 or (None not in ranks and len(set(ranks)) == 1)
    return aligned and all(_same_for_rows(shape, ranks[0]) for shape in constants)


def _same_for_rows(shape: tf.TensorShape, rank: int | None) -> bool:
    """Whether a constant of this shape, broadcast to tensors of a rank, is the same for each row."""
    if shape.rank is None or rank is None:
        return shape.rank == 0
    return shape.rank < rank or (shape.rank == rank and shape[0] == 1)


# Ops that compute ---------------------------------------------------------------------------------------------------------------


def elementwise(op: Any, kinds: list[Kind]) -> Kind | None:
    """Rows that meet the same rows and constants; or anything that is copied."""
    if op.type == "Identity" or (op.type == "Cast" and kinds[0] is not ROWS and op.outputs[0].dtype in (tf.int32, tf.int64)):
        return kinds[0]
    return ROWS if _broadcasts_rows(op, kinds) else None


def equal(op: Any, kinds: list[Kind]) -> Kind | None:
    """`==` of shapes that do not fit is False, a scalar: they must be known to fit. All tensors have as many rows."""
    if kinds in ([COUNT, COUNT], [SHAPE, SHAPE]):
        return CONSTANT
    shapes, result = [tensor.shape for tensor in op.inputs], op.outputs[0].shape
    known = all(shape.rank is not None and shape[1:].is_fully_defined() for shape in [*shapes, result])
    fit = (known and result.rank == max(shape.rank for shape in shapes)) or any(shape.rank == 0 for shape in shapes)
    return elementwise(op, kinds) if fit or op.get_attr("incompatible_shape_error") else None


def along_last_axis(op: Any, kinds: list[Kind]) -> Kind | None:
    """The last axis is not that of the rows where there are two."""
    return ROWS if kinds[0] is ROWS and (op.inputs[0].shape.rank or 0) > 1 and _broadcasts_rows(op, kinds) else None


def along_axes(axes_at: int, rows_at: int) -> Rule:
    """The rule for ops that work along the axes that an input names."""

    def rule(op: Any, kinds: list[Kind]) -> Kind | None:
        others = {kind for place, kind in enumerate(kinds) if place != rows_at}
        leaves = is_known(op, axes_at, lambda axes: leave_rows(axes, op.inputs[rows_at]))
        return ROWS if kinds[rows_at] is ROWS and others == {CONSTANT} and leaves else None

    return rule


def all_true(op: Any, kinds: list[Kind]) -> Kind | None:
    """As other reductions; along the rows too where it is about a check."""
    return along_axes(1, 0)(op, kinds) or (ALL if only_first(kinds) else None)


def gather(op: Any, kinds: list[Kind]) -> Kind | None:
    """Each row picks from a constant, from itself, or the same places as every other row; or elements of a shape are picked."""
    if kinds[2] is not CONSTANT:
        return None
    axis, batch_dims = tf.get_static_value(op.inputs[2]), op.get_attr("batch_dims")
    if kinds[0] is SHAPE:
        places = tf.get_static_value(op.inputs[1])
        return None if places is None else _part_of_shape(op.inputs[0], places)
    if kinds[:2] == [CONSTANT, ROWS]:
        return ROWS if axis == 0 and batch_dims == 0 else None
    each_from_its_own = kinds[:2] == [ROWS, ROWS] and batch_dims > 0
    all_alike = kinds[:2] == [ROWS, CONSTANT] and batch_dims == 0
    return ROWS if (each_from_its_own or all_alike) and leave_rows(axis, op.inputs[0]) else None


def batch_mat_mul(op: Any, kinds: list[Kind]) -> Kind | None:
    """Rows of the first matrix become rows of the result, or there is a product for each row."""
    ranks = [tensor.shape.rank for tensor in op.inputs]
    if None in ranks:
        return None
    if max(ranks) == 2:
        return ROWS if only_first(kinds) and not op.get_attr("adj_x") else None
    rows_lead = all(rank == max(ranks) for rank, kind in zip(ranks, kinds, strict=True) if kind is ROWS)
    return ROWS if rows_lead and _broadcasts_rows(op, kinds) else None


# Ops that make or change shapes -------------------------------------------------------------------------------------------------


def concat(op: Any, kinds: list[Kind]) -> Kind | None:
    """A shape goes on with constants; rows are joined along another axis."""
    if kinds[0] is SHAPE and set(kinds[1:]) == {CONSTANT}:
        return SHAPE
    return ROWS if set(kinds[:-1]) == {ROWS} and is_known(op, -1, lambda axis: leave_rows(axis, op.inputs[0])) else None


def pack(op: Any, kinds: list[Kind]) -> Kind | None:
    """A shape is made of a count and constants; rows are joined along a new axis that is not the first."""
    if kinds[0] is COUNT and set(kinds[1:]) <= {CONSTANT}:
        return SHAPE
    return ROWS if set(kinds) == {ROWS} and leave_rows(op.get_attr("axis"), op.inputs[0], new=True) else None


def expand_dims(op: Any, kinds: list[Kind]) -> Kind | None:
    """The new axis is not the first; of a count, it makes a shape."""
    if kinds == [COUNT, CONSTANT]:
        return SHAPE
    return ROWS if only_first(kinds) and is_known(op, 1, lambda axis: leave_rows(axis, op.inputs[0], new=True)) else None


def tile(op: Any, kinds: list[Kind]) -> Kind | None:
    """No row is repeated; or one constant row is, as often as there are rows."""
    if kinds == [CONSTANT, SHAPE]:
        return ROWS if op.inputs[0].shape.rank and op.inputs[0].shape[0] == 1 else None
    return ROWS if only_first(kinds) and is_known(op, 1, lambda times: times[0] == 1) else None


def broadcast_to(op: Any, kinds: list[Kind]) -> Kind | None:
    """The same constant for each row, or rows that get longer."""
    given, rank = op.inputs[0].shape, op.inputs[1].shape[0]
    fits = (kinds[0] is ROWS and rank is not None and given.rank == rank) or (kinds[0] is CONSTANT and _same_for_rows(given, rank))
    return ROWS if kinds[1] is SHAPE and fits else None


def reshape(op: Any, kinds: list[Kind]) -> Kind | None:
    """Rows stay rows if there are as many: then each has as many values as before."""
    if kinds == [ROWS, SHAPE]:
        return ROWS
    shape, given = tf.get_static_value(op.inputs[1]), op.inputs[0].shape
    if kinds[1] is not CONSTANT or shape is None or not shape.size:
        return None
    if kinds[0] is not ROWS:
        return SHAPE if shape.size == 1 else None
    same_size = given.rank is not None and given[1:].num_elements() == np.prod(shape[1:], dtype=np.int64)
    return ROWS if shape[0] == -1 and same_size else None


def strided_slice(op: Any, kinds: list[Kind]) -> Kind | None:
    """The whole of the first axis is taken; or some elements of a shape."""
    if set(kinds[1:]) != {CONSTANT}:
        return None
    if kinds[0] is SHAPE:
        return _slice_of_shape(op)
    return ROWS if kinds[0] is ROWS and _keeps_rows(op) else None


def _slice_of_shape(op: Any) -> Kind | None:
    begin, end, stride = map(tf.get_static_value, op.inputs[1:])
    is_plain = not op.get_attr("ellipsis_mask") and not op.get_attr("new_axis_mask")
    if begin is None or end is None or stride is None or begin.size != 1 or not is_plain:
        return None
    if op.get_attr("shrink_axis_mask"):
        return _part_of_shape(op.inputs[0], begin[0])
    first, last = None if op.get_attr("begin_mask") else begin[0], None if op.get_attr("end_mask") else end[0]
    return _part_of_shape(op.inputs[0], slice(first, last, stride[0]))


def _part_of_shape(shape: Any, part: Any) -> Kind | None:
    """What some elements of a shape are, of which the first is the number of rows."""
    if shape.shape[0] is None:
        return None
    places = np.arange(shape.shape[0])[part]
    if np.all(places):
        return CONSTANT
    if places.ndim == 0:
        return COUNT
    return SHAPE if places.ndim == 1 and places[0] == 0 and np.all(places[1:]) else None


def _keeps_rows(op: Any) -> bool:
    """Whether a slice such as `x[:, 0]` or `x[..., :3]` takes the whole of axis 0."""
    new, stride = op.get_attr("new_axis_mask"), tf.get_static_value(op.inputs[3])
    if stride is None or not stride.size or new & 1:
        return False
    if op.get_attr("ellipsis_mask") & 1:
        sliced = sum(not new >> place & 1 for place in range(1, stride.size))
        return (op.inputs[0].shape.rank or 0) > sliced
    whole = op.get_attr("begin_mask") & op.get_attr("end_mask") & ~op.get_attr("shrink_axis_mask") & 1
    return bool(whole and stride[0] == 1)
