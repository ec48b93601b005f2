"""State that collectives keep for the graph that is being built, such as its barrier."""

import contextlib
from typing import Any

import tensorflow as tf

GRADIENT_GRAPHS = ("_CondGradFuncGraph", "_WhileBodyGradFuncGraph")
_CONTROL_FLOW_GRAPHS = (
    "CondBranchFuncGraph",
    "WhileBodyFuncGraph",
    "WhileCondFuncGraph",
    *GRADIENT_GRAPHS,
)


def graph_state() -> dict[str, Any]:
    """State about the graph that is being built, which lives as long as the graph.

    Branches and loop bodies share the state of the enclosing graph: its barrier covers them, and
    message names stay unique.
    """
    graph = tf.compat.v1.get_default_graph()
    while type(graph).__name__ in _CONTROL_FLOW_GRAPHS:
        graph = graph.outer_graph
    notes: list[dict[str, Any]] = graph.get_collection_ref("tfdist")
    if not notes:
        notes.append({})
    return notes[0]


def distinct(number: int) -> contextlib.AbstractContextManager[None]:
    """Keeps the operations of a collective from being merged with those of an equal one.

    Horovod's operations are not marked as stateful. A rank whose graph had merged two all-gathers
    of one tensor would run only one of them, and a rank that was traced with other shapes would
    wait for the second.
    """
    return tf.compat.v1.get_default_graph()._attr_scope(
        {"_tfdist_collective": tf.compat.v1.AttrValue(i=number)}
    )
