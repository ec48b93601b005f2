"""Evaluates computations on shapes symbolically, to find which elements hold the batch size.

In a partitioned graph, `tf.shape` still means the global shape. So
`tf.reshape(x, [tf.shape(x)[0], 10])` can run on a shard only if its first size is known to be the
batch size, which is then replaced by the shard's size. Arithmetic whose result is fully known need
not run at all.
"""

import operator
from collections.abc import Callable, Sequence

import numpy as np
import tensorflow as tf

from tfdist.spmd.operands import MAX_CONTENTS, Operands, UnknownError
from tfdist.spmd.placement import (
    add,
    are_equal,
    Dim,
    divide,
    most_specific,
    Multiple,
    multiply,
    product,
    Shape,
)
from tfdist.spmd.program import Value

_DTYPES = frozenset((tf.int32, tf.int64, tf.bool))
Evaluator = Callable[[Operands], Sequence[object]]


def evaluate(op: Operands, outputs: Sequence[Value]) -> None:
    """Sets the `contents` of an operation's integer or boolean outputs, if they can be derived."""
    if not outputs or outputs[0].dtype not in _DTYPES:
        return
    try:
        if op.type == "BroadcastGradientArgs":
            _broadcast_gradient_args(op, outputs)
        elif op.type in _EVALUATORS:
            for output, contents in zip(outputs, _EVALUATORS[op.type](op), strict=True):
                _store(output, np.array(contents, object))
    # An invalid index is TensorFlow's to report, and may be in a branch that never runs.
    except (UnknownError, IndexError, ValueError):
        return


def _store(output: Value, contents: np.ndarray) -> None:
    # Python's integers do not overflow as TensorFlow's do.
    may_overflow = any(isinstance(dim, int) and abs(dim) >= 2**31 for dim in contents.flat)
    if contents.size <= MAX_CONTENTS and not may_overflow:
        output.contents = contents
        output.shape = contents.shape


def _constant(op: Operands) -> list[object]:
    (tensor,) = op.op.outputs
    if tensor.shape.num_elements() > MAX_CONTENTS:
        raise UnknownError
    return [tf.make_ndarray(op.attr("value")).astype(object)]


def _cast(op: Operands) -> list[object]:
    if op.op.outputs[0].dtype == tf.bool or op.values[0].dtype == tf.bool:
        raise UnknownError
    return [op.contents(0)]


def _elementwise(function: Callable[..., Dim]) -> Evaluator:
    def evaluator(op: Operands) -> list[object]:
        return [np.frompyfunc(function, len(op), 1)(*_all_contents(op))]

    return evaluator


def _of_integers(function: Callable[..., int]) -> Evaluator:
    def on_elements(*dims: Dim) -> Dim:
        return function(*dims) if all(isinstance(dim, int) for dim in dims) else None

    return _elementwise(on_elements)


def _all_contents(op: Operands) -> list[np.ndarray]:
    return [op.contents(index) for index in range(len(op))]


def _floor_divide(first: Dim, second: Dim) -> Dim:
    if isinstance(first, int) and isinstance(second, int) and second:
        return first // second
    return divide(first, second)


def _modulo(first: Dim, second: Dim) -> Dim:
    if isinstance(first, int) and isinstance(second, int) and second:
        return first % second
    return None


def _is_positive_multiple(dim: Dim) -> bool:
    return isinstance(dim, Multiple) and dim.batch.root.is_input and (dim.factor or 0) > 0


def _maximum(first: Dim, second: Dim) -> Dim:
    if isinstance(first, int) and isinstance(second, int):
        return max(first, second)
    if are_equal(first, second) or (_is_positive_multiple(first) and second in (0, 1)):
        return first
    return second if _is_positive_multiple(second) and first in (0, 1) else None


def _equal(first: Dim, second: Dim) -> Dim:
    if are_equal(first, second):
        return True
    if isinstance(first, int) and isinstance(second, int):
        return False
    return False if _is_positive_multiple(first) and second in (0, -1) else None


def _select(condition: Dim, first: Dim, second: Dim) -> Dim:
    if condition is None:
        return first if are_equal(first, second) else None
    return first if condition else second


def _strided_slice(op: Operands) -> list[object]:
    index: list[object] = []
    bounds = zip(op.constants(1), op.constants(2), op.constants(3), strict=True)
    for position, (begin, end, stride) in enumerate(bounds):
        bit = 1 << position
        if op.attr("ellipsis_mask") & bit:
            index.append(...)
        elif op.attr("new_axis_mask") & bit:
            index.append(None)
        elif op.attr("shrink_axis_mask") & bit:
            index.append(begin)
        else:
            start = None if op.attr("begin_mask") & bit else begin
            stop = None if op.attr("end_mask") & bit else end
            index.append(slice(start, stop, stride))
    return [op.contents(0)[tuple(index)]]  # type: ignore[arg-type]


def _slice(op: Operands) -> list[object]:
    bounds = zip(op.constants(1), op.constants(2), strict=True)
    index = tuple(slice(begin, None if size < 0 else begin + size) for begin, size in bounds)
    return [op.contents(0)[index]]


def _split(op: Operands) -> list[object]:
    sizes = op.constants(1)[:-1]
    if -1 in sizes:
        raise UnknownError
    return list(np.split(op.contents(0), np.cumsum(sizes, dtype=int), op.constants(2)[0]))


def _gather(op: Operands) -> list[object]:
    indices = np.array(op.constants(1), int).reshape(op.contents(1).shape)
    if op.attr("batch_dims") or np.any(indices < 0):
        raise UnknownError
    return [np.take(op.contents(0), indices, op.constants(2)[0])]


def _reduce(function: Callable[[Shape], Dim]) -> Evaluator:
    def evaluator(op: Operands) -> list[object]:
        if op.rank() == 0:
            return [op.contents(0)]
        if op.rank() != 1 or op.axes(1, 1) != [0]:
            raise UnknownError
        result = function(op.sizes(0))
        return [[result] if op.attr("keep_dims") else result]

    return evaluator


def _range(op: Operands) -> list[object]:
    numbers = range(*op.constants(0), *op.constants(1), *op.constants(2))
    if len(numbers) > MAX_CONTENTS:
        raise UnknownError
    return [list(numbers)]


def _fill(op: Operands) -> list[object]:
    if np.prod(op.constants(0)) > MAX_CONTENTS:
        raise UnknownError
    return [np.full(op.constants(0), op.sizes(1)[0], object)]


def _dynamic_stitch(op: Operands) -> list[object]:
    count = len(op) // 2
    merged: dict[int, Dim] = {}
    for index in range(count):
        if op.rank(index) != op.rank(count + index):
            raise UnknownError
        merged.update(zip(op.constants(index), op.sizes(count + index), strict=True))
    return [[merged.get(position) for position in range(max(merged, default=-1) + 1)]]


def _concat_offset(op: Operands) -> list[object]:
    offset: list[Dim] = [0] * len(op.sizes(1))
    (axis,) = op.axes(0, len(offset))
    offsets: list[object] = []
    for index in range(1, len(op)):
        offsets.append(list(offset))
        offset[axis] = add(offset[axis], op.sizes(index)[axis])
    return offsets


def _list_diff(op: Operands) -> list[object]:
    numbers = op.constants(0)
    kept = [index for index, number in enumerate(numbers) if number not in op.constants(1)]
    return [[numbers[index] for index in kept], kept]


def _aligned_shapes(op: Operands) -> list[Shape]:
    shapes = [op.sizes(0), op.sizes(1)]
    rank = max(map(len, shapes))
    return [(1,) * (rank - len(shape)) + shape for shape in shapes]


def _broadcast_args(op: Operands) -> list[object]:
    shape = []
    for dims in zip(*_aligned_shapes(op), strict=True):
        shape.append(most_specific([dim for dim in dims if dim != 1] or [1]))
    return [shape]


def _broadcast_gradient_args(op: Operands, outputs: Sequence[Value]) -> None:
    """Finds the axes over which each operand's gradient is summed.

    The result may differ from TensorFlow's in axes of length 1. That is harmless, since the sum is
    reshaped afterwards.
    """
    shapes = _aligned_shapes(op)
    for output, own, other in zip(outputs, shapes, shapes[::-1], strict=True):
        are_summed: list[bool | None] = []
        for dim, other_dim in zip(own, other, strict=True):
            is_dynamic = dim is None and other_dim != 1
            are_summed.append(None if is_dynamic else dim == 1)
        output.broadcast_axes = tuple(are_summed)
        if None not in are_summed and None in (output.shape or [None]):
            axes = [axis for axis, is_summed in enumerate(are_summed) if is_summed]
            _store(output, np.array(axes, object))


_EVALUATORS: dict[str, Evaluator] = {
    "Add": _elementwise(add),
    "AddV2": _elementwise(add),
    "All": _reduce(lambda dims: None if None in dims else all(dims)),
    "BroadcastArgs": _broadcast_args,
    "Cast": _cast,
    "ConcatOffset": _concat_offset,
    "ConcatV2": lambda op: [np.concatenate(_all_contents(op)[:-1], op.constants(-1)[0])],
    "Const": _constant,
    "DynamicStitch": _dynamic_stitch,
    "Equal": _elementwise(_equal),
    "ExpandDims": lambda op: [np.expand_dims(op.contents(0), op.constants(1)[0])],
    "Fill": _fill,
    "FloorDiv": _elementwise(_floor_divide),
    "FloorMod": _elementwise(_modulo),
    "GatherV2": _gather,
    "Greater": _of_integers(operator.gt),
    "GreaterEqual": _of_integers(operator.ge),
    "InvertPermutation": lambda op: [np.argsort(op.constants(0)).tolist()],
    "Less": _of_integers(operator.lt),
    "LessEqual": _of_integers(operator.le),
    "ListDiff": _list_diff,
    "LogicalAnd": _of_integers(operator.and_),
    "LogicalOr": _of_integers(operator.or_),
    "Maximum": _elementwise(_maximum),
    "Minimum": _of_integers(min),
    "Mul": _elementwise(multiply),
    "Neg": _of_integers(operator.neg),
    "OnesLike": _elementwise(lambda dim: 1),
    "Pack": lambda op: [np.stack(_all_contents(op), op.attr("axis"))],
    "Prod": _reduce(product),
    "Range": _range,
    "Rank": lambda op: [op.rank()],
    "Reshape": lambda op: [op.contents(0).reshape(op.constants(1))],
    "SelectV2": _elementwise(_select),
    "Shape": lambda op: [op.shape()],
    "ShapeN": lambda op: [op.shape(index) for index in range(len(op))],
    "Size": lambda op: [product(op.shape())],
    "Slice": _slice,
    "SplitV": _split,
    "Squeeze": lambda op: [np.squeeze(op.contents(0), tuple(op.attr("squeeze_dims")) or None)],
    "StridedSlice": _strided_slice,
    "Sub": _elementwise(lambda first, second: add(first, multiply(second, -1))),
    "Transpose": lambda op: [op.contents(0).transpose(op.constants(1))],
    "Unpack": lambda op: list(np.moveaxis(op.contents(0), op.attr("axis"), 0)),
    "ZerosLike": _elementwise(lambda dim: 0),
}
