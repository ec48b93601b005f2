"""Recognizes the variables of metrics in a graph."""

import tensorflow as tf

from tfdist.attached import Field, Record
from tfdist.graph.traversal import captured_by


class _HandleInfo(Record):
    """The handle of a variable's copy."""

    is_summed = Field[bool](False)


def declare_metric_state(handle: tf.Tensor) -> None:
    """Marks a handle as a replica's copy of a variable that is summed over replicas on read."""
    _HandleInfo(handle).is_summed = True


def accesses_metric_state(op: tf.Operation) -> bool:
    """Returns whether the variable that an operation reads or writes is metric state."""
    handle = op.inputs[0]
    while (outer := captured_by(handle)) is not None:
        handle = outer
    return _HandleInfo(handle).is_summed
