"""Proves that a metric only adds sums over samples to its state.

Each replica may then update the metric with its own samples.
"""

from collections.abc import Callable, Sequence

import numpy as np
import tensorflow as tf

from tfdist.graph.op_types import (
    ASSIGNMENTS,
    CASTS,
)
from tfdist.graph.traversal import upstream_ops
from tfdist.graph.writes import added_value
from tfdist.spmd.independence import for_any_batch_size, returns_sums
from tfdist.state.metric_handles import accesses_metric_state


def is_additive(update: Callable[..., object], samples: Sequence[tf.Tensor]) -> bool:
    """Returns True if `update(*samples)` provably only adds sums over samples to a metric's state.

    It traces the update for batches of any size, without running it.
    """

    def traced(*tensors: tf.Tensor) -> list[tf.Tensor]:
        update(*tensors)
        return _added_terms(tf.compat.v1.get_default_graph())

    try:
        graph = for_any_batch_size(traced, samples).get_concrete_function().graph
    except Exception:  # user code may need values, or a static batch size
        return False
    return bool(graph.outputs) and returns_sums(graph)


def _added_terms(graph: tf.Graph) -> list[tf.Tensor]:
    """Returns the nonzero terms that a graph adds to metric state.

    The list is empty if the graph has any other effect, or if a term depends on metric state.
    """
    terms = []
    for op in graph.get_operations():
        if op.type == "ReadVariableOp" or not _has_effect(op):
            continue
        term = _added_term(op)
        if term is None:
            return []
        constant = tf.get_static_value(term)
        if constant is None or np.any(constant):
            terms.append(term)

    # A replica would read only its own part of the state.
    if any(op.type == "ReadVariableOp" and accesses_metric_state(op) for op in upstream_ops(terms)):
        return []
    return terms


def _has_effect(op: tf.Operation) -> bool:
    return "PyFunc" in op.type or any(tensor.dtype == tf.resource for tensor in op.inputs)


def _added_term(op: tf.Operation) -> tf.Tensor | None:
    added = added_value(op) if op.type in ASSIGNMENTS and accesses_metric_state(op) else None
    if added is None:
        return None

    # The batch size is recognized only as an integer.
    while added.op.type in CASTS and added.dtype.is_floating:
        added = added.op.inputs[0]
    return added
