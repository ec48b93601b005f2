"""Orders the collectives of a graph, also in its loops, its conditions and their gradients.

TensorFlow keeps the order of effects in a function, but not in the gradient of one.
"""

import functools
from collections.abc import Iterator, Sequence

import tensorflow as tf

from tfdist.attached import Field, Record
from tfdist.comm.graph_state import GRADIENT_GRAPHS

_CONTROL_FLOW = ("Case", "If", "While")


class _GraphInfo(Record):
    """A graph that has collectives."""

    last_results = Field[Sequence[tf.Tensor]](())
    """The results of its latest collective."""
    nested_from = Field[int | None](None)
    """The number of its operations before a loop or a condition with a later collective."""
    captures_variables = Field[bool](False)
    """Whether `_capture_through_outer_graph` has prepared it."""


def preceding_results() -> list[tf.Tensor]:
    """Returns the tensors that the next collective of the current graph must wait for."""
    graph = tf.compat.v1.get_default_graph()
    results = _own_results(graph)
    for inner in _gradient_graphs(graph):
        _capture_through_outer_graph(inner)
        # A control dependency cannot leave its graph.
        results += map(tf.identity, _own_results(inner.outer_graph))
    return results


def note_results(results: object) -> None:
    """Makes later collectives wait for the one that was just added to the current graph."""
    graph = tf.compat.v1.get_default_graph()
    tensors = tf.nest.flatten(results, expand_composites=True)
    info = _GraphInfo(graph)
    info.last_results = list(filter(tf.is_symbolic_tensor, tensors))
    info.nested_from = None
    for inner in _gradient_graphs(graph):
        _GraphInfo(inner.outer_graph).nested_from = len(inner.outer_graph.get_operations())


def _own_results(graph: tf.Graph) -> list[tf.Tensor]:
    info = _GraphInfo(graph)
    results = list(info.last_results)
    if info.nested_from is not None:
        later = graph.get_operations()[info.nested_from :]
        results += [op.outputs[0] for op in later if op.type in _CONTROL_FLOW and op.outputs]
    return results


def _gradient_graphs(graph: tf.Graph) -> Iterator[tf.Graph]:
    """Yields a graph and those around it, while each is the gradient of a loop or a branch."""
    while type(graph).__name__ in GRADIENT_GRAPHS:
        yield graph
        graph = graph.outer_graph


def _capture_through_outer_graph(graph: tf.Graph) -> None:
    """Lets such a graph use variables that the forward pass has not, as collectives do.

    It can only capture tensors of other graphs.
    """
    info = _GraphInfo(graph)
    if info.captures_variables:
        return
    info.captures_variables = True
    original = graph.capture

    @functools.wraps(original)
    def capture(tensor: tf.Tensor, *args: object, **kwargs: object) -> tf.Tensor:
        if not tf.is_symbolic_tensor(tensor):
            with graph.outer_graph.as_default():
                tensor = graph.outer_graph.capture(tensor)
        return original(tensor, *args, **kwargs)

    graph.capture = capture
