"""The kinds of TensorFlow's operations, their order, and how the partitioner copies one."""

from collections.abc import Callable, Sequence

import tensorflow as tf
from tensorflow.python.framework.auto_control_deps_utils import get_read_write_resource_inputs
from tensorflow.python.ops.handle_data_util import copy_handle_data

from tfdist.spmd.graphs import create_like, interface_of
from tfdist.xla.placement import needed_operations

ELEMENTWISE = frozenset(
    (
        "Abs Add AddN AddV2 Cast Conj Div DivNoNan Equal Exp Greater GreaterEqual IsFinite IsInf "
        "IsNan Less LessEqual Log LogicalAnd LogicalNot LogicalOr Maximum Minimum Mul MulNoNan "
        "Neg NotEqual OnesLike Pow RealDiv Reciprocal Rsqrt SelectV2 Sign Sqrt Square "
        "SquaredDifference Sub ZerosLike"
    ).split()
)
IDENTITIES = frozenset(("EnsureShape", "Identity", "StopGradient"))
RESHAPES = frozenset(("ExpandDims", "Reshape", "Squeeze"))
PRODUCTS = frozenset(("BatchMatMulV2", "Einsum", "MatMul"))
ELEMENTWISE_WRITES = frozenset(
    ("AssignAddVariableOp", "AssignSubVariableOp", "AssignVariableOp")
) | {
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
STASH = "tfdist_stash"
UNSTASH = "tfdist_unstash"
_GRADIENT = "tfdist_reduce_scatter"
_CHEAP = ELEMENTWISE | IDENTITIES | RESHAPES | {"Const", "ReadVariableOp"}


def mark_gradient(gradient: tf.Tensor, number: int) -> tf.Tensor:
    """Stands for the sum of a gradient over all ranks, until the partitioner replaces it."""
    return tf.raw_ops.Identity(input=gradient, name=f"{_GRADIENT}.{number}.")


def number_of_gradient(op: tf.Operation) -> int:
    """Returns the number that `mark_gradient` was given."""
    return int(op.name.rpartition("/")[2].split(".")[1])


def is_marked_gradient(op: tf.Operation) -> bool:
    """Returns whether `mark_gradient` has created it."""
    return op.type == "Identity" and op.name.rpartition("/")[2].startswith(_GRADIENT)


def mark(tensor: tf.Tensor, name: str, shape: Sequence[int]) -> tf.Tensor:
    """Marks where a tensor becomes this rank's shard (`STASH`), or full again (`UNSTASH`)."""
    marked = tf.raw_ops.PlaceholderWithDefault(input=tensor, shape=None, name=f"{name}.")
    marked.set_shape(shape)
    return marked


def mark_of(op: tf.Operation) -> str:
    """Returns the name that `mark` has given an operation; empty if it is not a mark."""
    if op.type != "PlaceholderWithDefault":
        return ""
    return op.name.rpartition("/")[2].partition(".")[0]


def is_pass(op: tf.Operation) -> bool:
    """Returns whether it calls the forward or backward pass of a pipeline stage."""
    return (
        may_inline(op)
        and "_noinline" in op.graph._get_function(op.get_attr("f").name).cached_definition.attr
    )


def sources_of(op: tf.Operation) -> list[tf.Operation]:
    """Returns the operations that it waits for."""
    return [*(tensor.op for tensor in op.inputs), *op.control_inputs]


def in_program_order(graph: tf.Graph) -> list[tf.Operation]:
    """Returns a function's operations as traced, but with each gradient reduced once it exists."""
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


def body_of(op: tf.Operation, attribute: str) -> tf.Graph:
    """Returns the graph of a function that it calls."""
    return op.graph._get_function(op.get_attr(attribute).name).graph


def may_inline(op: tf.Operation) -> bool:
    """Returns whether an operation is a call that the partitioner may inline."""
    if not op.type.endswith("PartitionedCall"):
        return False
    # TensorFlow may replace a function that has an interface, as Keras 2's LSTM by cuDNN's.
    return not interface_of(op.graph, op.get_attr("f").name)


def is_collective(op: tf.Operation) -> bool:
    """Returns whether it is part of a message of the executor."""
    return op.type != "Const" and "_tfdist_collective" in op.node_def.attr


def writes(op: tf.Operation, index: int) -> bool:
    """Returns whether it may change the variable that is one of its inputs."""
    return op.inputs[index] in get_read_write_resource_inputs(op)[1]


def is_weight(tensor: tf.Tensor) -> bool:
    """Returns whether it is the value of a variable, in any dtype."""
    while tensor.op.type == "Cast" or tensor.op.type in IDENTITIES:
        tensor = tensor.op.inputs[0]
    return tensor.op.type == "ReadVariableOp"


def static_shape(tensor: tf.Tensor) -> tuple[int, ...] | None:
    """Returns the shape of a tensor; None unless it is fully known."""
    return tuple(tensor.shape) if tensor.shape.is_fully_defined() else None


def copy_operation(
    op: tf.Operation, inputs: Sequence[tf.Tensor], *, on_shards: bool = False
) -> tf.Operation:
    """Copies an operation into the current graph, with other inputs."""
    with tf.compat.v1.get_default_graph().device(op.device):
        new = create_like(op, inputs)
    if not on_shards:
        for traced, output in zip(op.outputs, new.outputs, strict=True):
            output.set_shape(traced.shape)
            copy_handle_data(traced, output)
    return new
