"""Classifies operations by their side effects."""

import tensorflow as tf

from tfdist.spmd.graphs import called_graphs

# TensorFlow marks these as stateful, but they give all replicas the same result and change nothing.
_READ_ONLY = frozenset(
    (
        "CheckNumerics CheckNumericsV2 CudnnRNNBackpropV3 CudnnRNNV3 DeviceIndex Empty "
        "GuaranteeConst LookupTableExportV2 LookupTableFindV2 LookupTableSizeV2 ReadVariableOp "
        "ResourceGather ResourceGatherNd StatelessRandomGetAlg VarIsInitializedOp VariableShape"
    ).split()
)
# TensorFlow marks these as stateless, but they choose a seed if they are given none.
_SEEDLESS = ("FractionalAvgPool", "FractionalMaxPool")
_OF_ASSERTIONS = frozenset(("Assert", "Const", "Identity", "NoOp", "Placeholder"))
ASSIGNMENTS = ("AssignAddVariableOp", "AssignSubVariableOp", "AssignVariableOp")


def is_stateful(op: tf.Operation) -> bool:
    """Returns whether an operation changes state, or may give each caller another result."""
    return (op._is_stateful and op.type not in _READ_ONLY) or op.type in _SEEDLESS


def is_random(op_type: str) -> bool:
    """Returns whether operations of a type draw random numbers."""
    return "Random" in op_type or "TruncatedNormal" in op_type or "Multinomial" in op_type


def is_assertion(op: tf.Operation) -> bool:
    """Returns whether an operation is an assertion, or the branch that `tf.Assert` wraps one in."""
    if op.type != "If" or "AssertGuard" not in op.name:
        return bool(op.type == "Assert")
    types = set()
    for graph in called_graphs(op):
        types.update(inner.type for inner in graph.get_operations())
    return types <= _OF_ASSERTIONS


def is_logging(op: tf.Operation) -> bool:
    """Returns whether an operation only prints a value or writes a summary.

    Scripts often do that on one rank, so it must not communicate.
    """
    if op.type == "StringFormat":
        return all(consumer.type == "PrintV2" for consumer in op.outputs[0].consumers())
    return op.type == "PrintV2" or (op.type.startswith("Write") and op.type.endswith("Summary"))
