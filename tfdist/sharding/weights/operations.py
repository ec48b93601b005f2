"""The operations that the weight partitioner knows, their markers and their order."""

import dataclasses
from collections.abc import Callable, Sequence

import tensorflow as tf
from tensorflow.python.framework.auto_control_deps_utils import get_read_write_resource_inputs

from tfdist.graph.markers import attach, Marker, marker_of
from tfdist.graph.op_types import (
    ASSIGNMENTS,
    RESHAPES,
    UNARY_IDENTITIES,
)
from tfdist.graph.traversal import interface_of, needed_operations, sources_of

ELEMENTWISE = frozenset(
    (
        "Abs Add AddN AddV2 Cast Conj Div DivNoNan Equal Exp Greater GreaterEqual IsFinite IsInf "
        "IsNan Less LessEqual Log LogicalAnd LogicalNot LogicalOr Maximum Minimum Mul MulNoNan "
        "Neg NotEqual OnesLike Pow RealDiv Reciprocal Rsqrt SelectV2 Sign Sqrt Square "
        "SquaredDifference Sub ZerosLike"
    ).split()
)
PRODUCTS = frozenset(("BatchMatMulV2", "Einsum", "MatMul"))
ELEMENTWISE_WRITES = ASSIGNMENTS | {
    f"ResourceApply{name}"
    for name in (
        "Adadelta AdagradV2 Adam AdaMax AdamWithAmsgrad CenteredRMSProp GradientDescent "
        "KerasMomentum RMSProp"
    ).split()
}
SCATTERS = frozenset(
    f"ResourceScatter{name}" for name in ("Add", "Div", "Max", "Min", "Mul", "Sub", "Update")
)
REDUCTIONS: dict[str, Callable[[tf.Tensor], tf.Tensor]] = {
    **dict.fromkeys(("L2Loss", "Mean", "Sum"), tf.reduce_sum),
    **{"All": tf.reduce_all, "Any": tf.reduce_any, "Max": tf.reduce_max, "Min": tf.reduce_min},
}
"""How the results of the shards are combined."""
_CHEAP = ELEMENTWISE | UNARY_IDENTITIES | RESHAPES | {"Const", "ReadVariableOp"}


@dataclasses.dataclass(frozen=True)
class ReducedGradient(Marker):
    """Marks the gradient of the sharded variable with this number."""

    number: int


class Stash(Marker):
    """Marks where a tensor becomes this rank's shard."""


class Unstash(Marker):
    """Marks where a shard becomes the full tensor again."""


def mark_gradient(gradient: tf.Tensor, number: int) -> tf.Tensor:
    """Returns a marked copy of a gradient, which stands for the gradient's sum over all ranks.

    The partitioner later replaces the marked operation by a reduce-scatter.
    """
    marked = tf.raw_ops.Identity(input=gradient)
    attach(marked.op, ReducedGradient(number))
    return marked


def is_marked_gradient(op: tf.Operation) -> bool:
    """Returns whether `mark_gradient` has created an operation."""
    return isinstance(marker_of(op), ReducedGradient)


def mark_with_shape(tensor: tf.Tensor, marker: Stash | Unstash, shape: Sequence[int]) -> tf.Tensor:
    """Marks a tensor, and gives it the shape that it will have after partitioning."""
    marked = tf.raw_ops.PlaceholderWithDefault(input=tensor, shape=None)
    attach(marked.op, marker)
    marked.set_shape(shape)
    return marked


def is_pass(op: tf.Operation) -> bool:
    """Returns whether an operation calls the forward or backward pass of a pipeline stage."""
    return (
        may_inline(op)
        and "_noinline" in op.graph._get_function(op.get_attr("f").name).cached_definition.attr
    )


def in_program_order(graph: tf.Graph) -> list[tf.Operation]:
    """Returns a function's operations in the order of tracing, except for gradient markers.

    A gradient marker is an operation that `mark_gradient` has created. Each marker is moved up to
    the point where its gradient is computed, so that the reduce-scatter that will replace the
    marker can start early.
    """
    ready: dict[tf.Operation, int] = {}
    for op in needed_operations(graph):
        if op.type in _CHEAP:
            ready[op] = max((ready.get(source, 0) for source in sources_of(op)), default=0)
        else:
            ready[op] = op._id
    return needed_operations(
        graph,
        sorted(ready, key=lambda op: (ready[op] if is_marked_gradient(op) else op._id, op._id)),
    )


def may_inline(op: tf.Operation) -> bool:
    """Returns whether an operation is a call that the partitioner may inline."""
    if not op.type.endswith("PartitionedCall"):
        return False
    # TensorFlow may replace a function that has an interface, as Keras 2's LSTM by cuDNN's.
    return not interface_of(op.graph, op.get_attr("f").name)


def is_collective(op: tf.Operation) -> bool:
    """Returns whether an operation belongs to a collective that the traced step already had."""
    return op.type != "Const" and "_tfdist_collective" in op.node_def.attr


def writes(op: tf.Operation, index: int) -> bool:
    """Returns whether an operation may change the variable that is its input number `index`."""
    return op.inputs[index] in get_read_write_resource_inputs(op)[1]


def is_weight(tensor: tf.Tensor) -> bool:
    """Returns whether a tensor is the value of a variable, possibly cast to another dtype."""
    while tensor.op.type == "Cast" or tensor.op.type in UNARY_IDENTITIES:
        tensor = tensor.op.inputs[0]
    return tensor.op.type == "ReadVariableOp"


def is_float_cast(op: tf.Operation) -> bool:
    """Returns whether an operation is a rounding cast to a float dtype of at least 16 bits.

    Shards can be gathered in such a dtype.
    """
    if op.type != "Cast" or op.get_attr("Truncate"):
        return False
    dtype = op.outputs[0].dtype
    return dtype.is_floating and dtype.size > 1


def static_shape(tensor: tf.Tensor) -> tuple[int, ...] | None:
    """Returns the shape of a tensor; None unless it is fully known."""
    return tuple(tensor.shape) if tensor.shape.is_fully_defined() else None
