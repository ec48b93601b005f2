"""Describes a replica's tensors to the rules of `tfdist.spmd`.

The local batch size becomes a symbol, even if it is static, so that all replicas decide alike.
"""

import math
from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tfdist.graph.op_types import IDENTITIES
from tfdist.per_replica.dataflow.dependence import Dependence, Form
from tfdist.per_replica.dataflow.operations import Operation
from tfdist.spmd.operands import MAX_CONTENTS, Operands
from tfdist.spmd.placement import Batch, Multiple, Sharded
from tfdist.spmd.program import Value
from tfdist.spmd.shape_arithmetic import evaluate

BATCH = Batch(0)
SELECTION = Batch(1, is_input=False, is_selection=True)
"""Stands for every length that depends on the values of samples, as after a mask."""


def describe(tensor: tf.Tensor, dependence: Dependence) -> Value:
    """Returns a new value with all that is known of a tensor."""
    value = Value.of(tensor)
    known = dependence.symbolic
    batch = BATCH if dependence.is_regular else SELECTION
    if dependence.form is not Form.SAMPLES:
        value.contents = _contents(tensor, dependence, batch)
        if value.contents is not None:
            value.shape = value.contents.shape
    elif value.dtype != tf.variant:
        _shard(value, Sharded(dependence.axis, batch), known)
    elif known is not None:
        value.element = known.element
    return value


def with_contents(
    result: Dependence, operation: Operation, inputs: Sequence[Dependence], index: int
) -> Dependence:
    """Adds the elements of an operation's output to its dependence, if that may be a shape."""
    tensor = operation.outputs[index]
    may_be_shape = result.form is Form.SIZE or (
        result.form is Form.SHARED and tf.is_symbolic_tensor(tensor)
    )
    if not may_be_shape or tensor.dtype.is_floating:
        return result
    values = list(map(describe, operation.inputs, inputs))
    if operation.type in IDENTITIES:
        return result.but(symbolic=values[index])
    outputs = list(map(Value.of, operation.outputs))
    evaluate(Operands(operation, values), outputs)
    contents = outputs[index].contents
    if operation.type == "Slice" and contents is not None and set(inputs[0].degrees) == {0, 1}:
        # The slice's bounds may be computed from the rank, and so be unknown to `sizes`.
        degrees = tuple(float(isinstance(dim, Multiple)) for dim in contents.flat)
        result = result.but(degrees=degrees) if any(degrees) else Dependence()
    return result.but(symbolic=outputs[index])


def is_nonlinear_size(dependence: Dependence) -> bool:
    """Returns whether a size may be no multiple of the batch size, as `n - 1` or `n // 2`."""
    is_evaluated = dependence.symbolic is not None and dependence.symbolic.is_folded
    return not is_evaluated and any(map(math.isnan, dependence.degrees))


def _shard(value: Value, sharding: Sharded, known: Value | None) -> None:
    if known is not None:
        if value.dtype.is_integer:
            value.indexed_length = known.indexed_length
        if isinstance(known.placement, Sharded):
            sharding = Sharded(sharding.axis, sharding.batch, known.placement.blocks)
    value.placement = sharding
    value.is_data = True

    static = value.shape
    if known is not None and known.shape and len(static or known.shape) == len(known.shape):
        value.shape = known.shape
    if value.shape is None or sharding.axis >= len(value.shape):
        return
    length = value.shape[sharding.axis]
    factor = length.factor if isinstance(length, Multiple) else 1
    # A shape may have been set since the tensor was described.
    shape = [
        old if new is None else new
        for old, new in zip(value.shape, static or value.shape, strict=True)
    ]
    shape[sharding.axis] = Multiple(sharding.batch, factor)
    value.shape = tuple(shape)


def _contents(tensor: tf.Tensor, dependence: Dependence, batch: Batch) -> np.ndarray | None:
    if tensor.dtype.is_floating:
        return None
    contents = None if dependence.symbolic is None else dependence.symbolic.contents
    size = tensor.shape.num_elements()
    if dependence.form is Form.SIZE and size == len(dependence.degrees):
        contents = np.full(tuple(tensor.shape), None) if contents is None else contents.copy()
        for position, degree in enumerate(dependence.degrees):
            if degree and contents.flat[position] is None:
                contents.flat[position] = Multiple(batch, None)
    elif contents is None and tensor.dtype.is_integer and size is not None and size <= MAX_CONTENTS:
        constant = tf.get_static_value(tensor)
        if constant is not None:
            return np.asarray(constant).astype(object)
    return contents
