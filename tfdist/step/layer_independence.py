"""Finds what keeps a forward pass from running on a part of its batch."""

import tensorflow as tf

from tfdist.graph.traversal import user_line
from tfdist.spmd.effects import is_random
from tfdist.spmd.independence import batch_dependencies
from tfdist.spmd.rules import RULES
from tfdist.state.metric_handles import accesses_metric_state


def why_samples_are_combined(graph: tf.Graph) -> str:
    """Returns how a result or a variable may depend on the whole batch; "" if none does.

    Args:
        graph: A forward pass for batches of any size, without training batch normalization.
    """
    ops = [op for op in batch_dependencies(graph) if not _is_harmless(op)]
    if not ops:
        return ""
    op = next((op for op in ops if op.type in RULES), ops[0])
    verb = "combines" if op.type in RULES else "may combine"
    return f"a layer {verb} different samples of a batch, by {op.type} at {user_line(op)}"


def _is_harmless(op: tf.Operation) -> bool:
    """Returns whether an operation draws noise, updates a metric or splits text."""
    if is_random(op.type):
        return bool(op.type != "RandomShuffle")
    if op.inputs and op.inputs[0].dtype == tf.resource and accesses_metric_state(op):
        return True
    return any(tensor.dtype == tf.string for tensor in op.inputs)
