"""Initializes the variables that a step creates in a global trace, which may be discarded."""

from __future__ import annotations

import contextlib
import contextvars
from collections.abc import Iterator

import tensorflow as tf
from tensorflow.python.eager import lift_to_graph

from tfdist.errors import UnsupportedStepError
from tfdist.graph.traversal import user_line
from tfdist.step.global_batch.batch_sizes import SizesNeededError

# Initial values that only a run of their trace can compute.
_pending: contextvars.ContextVar[list[tf.Tensor]] = contextvars.ContextVar("tfdist_initializers")


def evaluate_initializer(value: tf.Tensor) -> tf.Tensor:
    """Computes a symbolic initial value now if it is constant, and else returns it unchanged."""
    # An eager value would give a fixed shape to a variable whose shape may change.
    constant = _constant_value(value) if value.shape.is_fully_defined() else None
    if constant is not None:
        return constant
    _pending.get([]).append(value)
    return value


def _constant_value(value: tf.Tensor) -> tf.Tensor | None:
    def compute() -> tf.Tensor:
        copies = lift_to_graph.lift_to_graph([value], tf.compat.v1.get_default_graph())
        return copies[value]

    with tf.init_scope():
        try:
            lifted = tf.function(compute, autograph=False).get_concrete_function()
        except lift_to_graph.UnliftableError:
            return None
        # A random draw stays in the step, where all ranks and all of its users share it.
        if any(op.op_def.is_stateful for op in lifted.graph.get_operations()):
            return None
        return lifted()


@contextlib.contextmanager
def reporting_lost_initializers(step_name: str) -> Iterator[list[tf.Graph]]:
    """Refuses initializers in discarded traces; yields a list for the traces that will run."""
    kept: list[tf.Graph] = []
    values: list[tf.Tensor] = []

    def check() -> None:
        lines = {user_line(value.op) for value in values if not _is_inside(value.graph, kept)}
        if lines:
            raise UnsupportedStepError(
                f"{step_name} creates a variable whose initial value is not a constant. The step "
                "must be traced again, which would leave that variable empty. Give it a constant "
                "`initial_value`, or create it before the step, as in `build`.",
                lines=sorted(lines),
            ) from None

    token = _pending.set(values)
    try:
        yield kept
    except SizesNeededError:
        check()
        raise
    finally:
        _pending.reset(token)
    if kept:  # otherwise the step has failed, with an error of its own
        check()


def _is_inside(graph: tf.Graph, outer_graphs: list[tf.Graph]) -> bool:
    while graph.building_function and graph not in outer_graphs:
        graph = graph.outer_graph
    return graph in outer_graphs
