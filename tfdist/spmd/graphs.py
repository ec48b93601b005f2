"""Reads and copies the operations of traced graphs."""

import os
from collections.abc import Mapping, Sequence

import tensorflow as tf

from tfdist.xla.placement import needed_operations

_LIBRARIES = tuple(
    f"{os.sep}{name}{os.sep}" for name in ("keras/src", "tf_keras", "tensorflow/python")
)
_PACKAGE = os.path.dirname(os.path.dirname(__file__)) + os.sep
_STANDARD_LIBRARY = os.path.dirname(os.__file__)


def in_order(graph: tf.Graph) -> list[tf.Operation]:
    """Returns all operations but a function's inputs, as traced, and each after its own inputs."""
    return needed_operations(graph, graph.get_operations())


def called_graphs(op: tf.Operation) -> list[tf.Graph]:
    """Returns the graphs that an op calls, in attribute order, with None for an unknown one."""
    functions = []
    for attribute in op.op_def.attr:
        if attribute.type == "func":
            functions.append(op.get_attr(attribute.name))
        elif attribute.type == "list(func)":
            functions += op.get_attr(attribute.name)
    return [getattr(op.graph._get_function(function.name), "graph", None) for function in functions]


def create_like(
    op: tf.Operation,
    inputs: Sequence[tf.Tensor],
    overrides: Mapping[str, tf.compat.v1.AttrValue] | None = None,
) -> tf.Operation:
    """Copies an operation into the current graph and device scope, with other inputs."""
    graph = tf.compat.v1.get_default_graph()
    attributes = dict(op.node_def.attr)
    attributes.update(overrides or {})
    for name in ("_class", "_output_shapes", "_gradient_op_type"):
        attributes.pop(name, None)

    for value in attributes.values():
        functions = [value.func] if value.HasField("func") else value.list.func
        for function in functions:
            for name in [function.name, *_implementations(op.graph, function.name)]:
                _add_function(op.graph, name, graph)
    if op.graph._is_function(op.type):
        _add_function(op.graph, op.type, graph)
    dtypes = [output.dtype for output in op.outputs]
    return graph._create_op_internal(op.type, list(inputs), dtypes, name=op.name, attrs=attributes)


def _add_function(source: tf.Graph, name: str, target: tf.Graph) -> None:
    function = source._get_function(name)
    if hasattr(function, "add_to_graph"):  # a function of TensorFlow 1, as in the CTC loss
        function.add_to_graph(target)
    else:
        target._add_function_recursive(function)


def interface_of(graph: tf.Graph, function: str) -> bytes:
    """Returns the name under which TensorFlow may replace a function, as by cuDNN's LSTM."""
    attributes = graph._get_function(function).cached_definition.attr
    return attributes["api_implements"].s if "api_implements" in attributes else b""


def _implementations(graph: tf.Graph, function: str) -> list[str]:
    """Returns the functions by which TensorFlow may replace a function."""
    interface = interface_of(graph, function)
    if not interface:
        return []
    return [name for name in graph._functions if interface_of(graph, name) == interface]


def user_line(op: tf.Operation) -> str:
    """Returns the innermost line outside of Keras, TensorFlow and tfdist that created an op."""
    for frame in reversed(list(op.traceback or ())):
        path = frame.filename
        is_library = any(name in path for name in _LIBRARIES) or path.startswith(_PACKAGE)
        if not is_library and os.path.dirname(path) != _STANDARD_LIBRARY:
            return f"{path}:{frame.lineno}"
    return "an unknown line"
