"""Arithmetic on shapes: which of their elements hold the local batch size."""

import math
from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tfdist.per_replica.dataflow.dependence import Dependence, Form
from tfdist.per_replica.dataflow.operations import Operation

MEASURES = ("Shape", "ShapeN", "Size")
_ARITHMETIC = frozenset(
    (
        "Add AddV2 BroadcastArgs Cast ConcatV2 ExpandDims FloorDiv FloorMod GatherV2 Identity "
        "Maximum Minimum Mul Neg Pack Prod Reshape SelectV2 Slice Squeeze StopGradient "
        "StridedSlice Sub Unpack"
    ).split()
)
ASSUMED_RANK = 8


def measure(kind: str, tensor: tf.Tensor, source: Dependence) -> Dependence:
    """The shape or size of a tensor."""
    if source.form is not Form.SAMPLES:
        return Dependence()
    rank = tensor.shape.rank or ASSUMED_RANK
    degrees = (
        (1.0,) if kind == "Size" else tuple(float(axis == source.axis) for axis in range(rank))
    )
    return Dependence(
        Form.SIZE, degrees=degrees, is_regular=source.is_regular, assumption=source.assumption
    )


def is_arithmetic(operation: Operation, inputs: Sequence[Dependence]) -> bool:
    """Returns whether an operation computes integers from sizes, and not a tensor of that size."""
    is_shape_argument = operation.type == "Reshape" and inputs[0].form is not Form.SIZE
    output = operation.outputs[0]
    # A shape that was cast to floats as a whole is still taken apart.
    is_of_vector = (
        operation.type in ("Cast", "GatherV2", "Prod", "StridedSlice", "Unpack")
        and operation.inputs[0].shape.rank == 1
    )
    is_number = output.dtype.is_integer or (
        is_of_vector and output.dtype.is_floating and inputs[0].form is Form.SIZE
    )
    return (
        operation.type in _ARITHMETIC
        and is_number
        and (output.shape.rank or 0) <= 1
        and not is_shape_argument
    )


def compute(operation: Operation, inputs: Sequence[Dependence], index: int) -> Dependence:
    """One output of an operation for which `is_arithmetic` holds."""
    degrees = _degrees(
        operation, [_elements(*pair) for pair in zip(operation.inputs, inputs, strict=True)], index
    )
    if not any(degrees):
        return Dependence()
    sizes = [each for each in inputs if each.form is Form.SIZE]
    return Dependence(
        Form.SIZE,
        factor=math.prod(each.factor for each in inputs)
        if operation.type == "Mul"
        else sizes[0].factor,
        degrees=tuple(degrees),
        is_regular=all(each.is_regular for each in sizes),
        assumption=max(each.assumption for each in sizes),
    )


def as_number(size: Dependence) -> Dependence:
    """A size that enters a computation as a number."""
    degree = max(size.degrees) if len(set(size.degrees)) == 1 else math.nan
    if math.isnan(degree) or (not size.is_regular and degree != 1):
        return Dependence(
            Form.PARTIAL, warning="it uses a number that is derived from the local batch size"
        )
    # The length of a filtered batch is known to its replica alone, but the replicas' lengths add
    # up.
    return Dependence(Form.SHARED if size.is_regular else Form.PARTIAL, degree, size.factor)


def _elements(tensor: tf.Tensor, dependence: Dependence) -> np.ndarray:
    if dependence.form is Form.SIZE:
        return np.array(dependence.degrees)
    count = tensor.shape.num_elements()
    return np.zeros(1 if count is None else count)


def _degrees(operation: Operation, inputs: list[np.ndarray], index: int) -> list[float]:
    kind, first = operation.type, inputs[0]
    if kind in ("Cast", "ExpandDims", "Identity", "Reshape", "Squeeze", "StopGradient"):
        return list(first)
    if kind in ("Pack", "ConcatV2"):
        return list(np.concatenate(inputs if kind == "Pack" else inputs[:-1]))
    if kind == "Unpack":
        return [first[index]]
    if kind == "BroadcastArgs":
        rank = max(map(len, inputs))
        return list(np.max([np.pad(shape, (rank - len(shape), 0)) for shape in inputs], 0))
    if kind == "Prod":
        return [first.sum()]
    if kind in ("GatherV2", "Slice", "StridedSlice"):
        positions = (
            _static_slice(operation)
            if kind == "StridedSlice"
            else _positions(operation, len(first))
        )
        return [math.nan] if positions is None else list(np.ravel(first[positions]))
    if kind == "SelectV2" or len({len(each) for each in inputs} - {1}) > 1:
        return [math.nan] * max(map(len, inputs))
    first, second = np.broadcast_arrays(first, inputs[-1])
    if kind == "Mul":
        return list(first + second)
    if kind == "Maximum" and not (first.any() and second.any()):
        return list(first + second)  # a guard against an empty batch
    return list(np.where(first == second, 0 if kind == "FloorDiv" else first, math.nan))


def _positions(operation: Operation, length: int) -> np.ndarray | slice | None:
    """Which elements of a vector a `GatherV2` or `Slice` takes; None if that is not known."""
    values = [tf.get_static_value(tensor) for tensor in operation.inputs[1:]]
    if any(value is None for value in values):
        return None
    if operation.type == "GatherV2":
        return values[0] if np.all(values[0] < length) else None
    return slice(values[0][0], None if values[1][0] < 0 else values[0][0] + values[1][0])


def _static_slice(op: Operation) -> int | slice | None:
    """Returns which elements of a vector a `StridedSlice` takes; None if that is not known."""
    begin, end, stride = map(tf.get_static_value, op.inputs[1:])
    is_plain = not op.get_attr("ellipsis_mask") and not op.get_attr("new_axis_mask")
    if begin is None or end is None or stride is None or begin.size != 1 or not is_plain:
        return None
    if op.get_attr("shrink_axis_mask"):
        return int(begin[0])
    first = None if op.get_attr("begin_mask") else begin[0]
    last = None if op.get_attr("end_mask") else end[0]
    return slice(first, last, stride[0])
