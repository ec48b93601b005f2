"""Classifies operations by their side effects."""

import tensorflow as tf

from tfdist.graph.op_types import (
    ASSIGNMENTS,
    READ_ONLY,
    SELF_SEEDING,
)
from tfdist.graph.traversal import called_graphs

# TensorFlow marks these as stateful, but they give all replicas the same result and change nothing.
_READ_ONLY = READ_ONLY | {"CudnnRNNBackpropV3", "CudnnRNNV3", "Empty"}
_OF_ASSERTIONS = frozenset(("Assert", "Const", "Identity", "NoOp", "Placeholder"))
STATELESS_DRAWS = {
    "RandomStandardNormal": tf.random.stateless_normal,
    "RandomUniform": tf.random.stateless_uniform,
    "RandomUniformInt": tf.random.stateless_uniform,
    "TruncatedNormal": tf.random.stateless_truncated_normal,
}
"""For each stateful random op, the function that draws from its distribution given a seed."""


def is_stateful(op: tf.Operation) -> bool:
    """Returns whether an operation changes state, or may give each caller another result."""
    return (op._is_stateful and op.type not in _READ_ONLY) or op.type in SELF_SEEDING


def is_random(op_type: str) -> bool:
    """Returns whether operations of a type draw random numbers."""
    return "Random" in op_type or "TruncatedNormal" in op_type or "Multinomial" in op_type


def is_assigned(op: tf.Operation) -> bool:
    """Returns whether an operation's results flow into a variable assignment in the same graph."""
    visited = {op}
    pending = [op]
    while pending:
        for tensor in pending.pop().outputs:
            consumers = set(tensor.consumers()) - visited
            if any(consumer.type in ASSIGNMENTS for consumer in consumers):
                return True
            visited |= consumers
            pending += consumers
    return False


def is_assertion(op: tf.Operation) -> bool:
    """Returns whether an operation is an assertion, or the `If` that `tf.Assert` wraps it in."""
    if op.type != "If" or "AssertGuard" not in op.name:
        return bool(op.type == "Assert")
    types: set[str] = set()
    for graph in called_graphs(op):
        types.update(inner.type for inner in graph.get_operations())
    return types <= _OF_ASSERTIONS


def is_logging(op: tf.Operation) -> bool:
    """Returns whether an operation only prints a value or writes a summary.

    Scripts often log on one rank only, so such an operation must not cause a collective.
    """
    if op.type == "StringFormat":
        return all(consumer.type == "PrintV2" for consumer in op.outputs[0].consumers())
    return op.type == "PrintV2" or (op.type.startswith("Write") and op.type.endswith("Summary"))


def logged_only(graph: tf.Graph, operations: list[tf.Operation]) -> set[tf.Operation]:
    """Returns the operations that only log, or whose results are only logged or unused.

    `operations` lists the graph's operations in program order. The result is empty if the graph
    logs nothing.
    """
    logging = set(filter(_only_logs, operations))
    if not logging:
        return set()
    needed = {tensor.op for tensor in graph.outputs}
    for op in reversed(operations):
        has_effect = is_stateful(op) and op not in logging and op.type != "Timestamp"
        if op in needed or op.type == "IdentityN" or has_effect:
            needed.add(op)
            needed.update(tensor.op for tensor in op.inputs)
    return set(operations) - needed


def _only_logs(op: tf.Operation) -> bool:
    """Returns whether an operation logs, or is an `If` whose only side effect is logging."""
    if op.type != "If" or not all(called_graphs(op)):
        return is_logging(op)
    inner = [other for graph in called_graphs(op) for other in graph.get_operations()]
    stateful = list(filter(is_stateful, inner))
    return bool(stateful) and all(map(_only_logs, stateful))


def only_orders(op: tf.Operation) -> bool:
    """Returns whether an operation's result is used only to delay other operations.

    `tf.recompute_grad` delays its recomputation in this way: it takes one element of the gradient,
    and compares that element with itself.
    """
    for expected in ("Max", "Cast", "Equal"):
        consumers = {other for other in op.outputs[0].consumers() if other.type != "Rank"}
        if [other.type for other in consumers] != [expected]:
            return False
        (op,) = consumers
    return op.inputs[0] is op.inputs[1] and bool(op.inputs[0].dtype == tf.bool)
