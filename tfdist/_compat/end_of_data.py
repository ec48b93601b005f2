"""Keeps the end of a dataset from counting as a step.

Keras 2, and a custom loop that calls `next` inside a `tf.function`, find the end of a dataset by a step that fails to read.
Operations of that step that do not need the batch, such as counters and weight decay, would still run, and not on all devices.
"""

import contextlib
from collections.abc import Iterator

import tensorflow as tf

from tfdist._compat.keras_version import KERAS_3


def record_read(batch: object) -> None:
    """Notes that the graph reads this batch by an operation that fails at the end of the data."""
    if not tf.executing_eagerly():
        graph = tf.compat.v1.get_default_graph()
        graph.tfdist_reads = [*getattr(graph, "tfdist_reads", []), *(each.op for each in _in_this_graph(batch)[:1])]


@contextlib.contextmanager
def after_reads() -> Iterator[None]:
    """Makes the stateful operations in here wait for the graph's reads; `tf.control_dependencies` would miss replica threads."""
    graph = tf.compat.v1.get_default_graph()
    reads = getattr(graph, "tfdist_reads", [])
    start = len(graph.get_operations()) if reads else 0
    yield
    for operation in graph.get_operations()[start:] if reads else ():
        if operation.op_def.is_stateful:
            operation._add_control_inputs(reads)


def after_batch(values: object) -> contextlib.AbstractContextManager[object]:
    """The same for an optimizer on Keras 2 that may run without our strategy, given tensors that are computed from the batch."""
    return contextlib.nullcontext() if tf.executing_eagerly() or KERAS_3 else tf.control_dependencies(_in_this_graph(values))


def _in_this_graph(values: object) -> list[tf.Tensor]:
    graph, tensors = tf.compat.v1.get_default_graph(), tf.nest.flatten(values, expand_composites=True)
    return [each for each in tensors if tf.is_symbolic_tensor(each) and each.graph is graph]
