"""Reads and copies the operations of traced graphs."""

import functools
import os
from collections.abc import Mapping, Sequence

import tensorflow as tf
from tensorflow.python.client import pywrap_tf_session
from tensorflow.python.framework import op_def_registry, ops

from tfdist._compat.end_of_data import order_after_read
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
    return [getattr(op.graph._get_function(name), "graph", None) for name in _function_names(op)]


def _function_names(op: tf.Operation) -> list[str]:
    names = []
    for attribute in _function_attributes(op.type):
        value = op.get_attr(attribute)
        names += [function.name for function in (value if isinstance(value, list) else [value])]
    return names


@functools.cache
def _function_attributes(op_type: str) -> list[str]:
    definition = op_def_registry.get(op_type)
    return [attr.name for attr in getattr(definition, "attr", ()) if "func" in attr.type]


def create_like(
    op: tf.Operation,
    inputs: Sequence[tf.Tensor],
    overrides: Mapping[str, tf.compat.v1.AttrValue] | None = None,
) -> tf.Operation:
    """Copies an operation into the current graph and device scope, with other inputs.

    The copy keeps the original's stack trace, so that a failure at run time names the user's line.
    """
    graph = tf.compat.v1.get_default_graph()
    definition = op.node_def
    definition.name = graph.unique_name(definition.name)
    definition.device = ""
    for name, value in (overrides or {}).items():
        definition.attr[name].CopyFrom(value)
    for name in ("_class", "_output_shapes", "_gradient_op_type"):
        if name in definition.attr:
            del definition.attr[name]

    for function in _function_names(op):
        for name in [function, *_implementations(op.graph, function)]:
            _add_function(op.graph, name, graph)
    if op.graph._is_function(op.type):
        _add_function(op.graph, op.type, graph)

    # This is `Graph.create_op` without its copies and checks, which would double the time.
    captured = [graph.capture(tensor) for tensor in inputs]
    after = graph._control_dependencies_for_inputs({tensor.op for tensor in captured})
    with graph._mutation_lock():
        created = ops._create_c_op(graph, definition, captured, after, extract_traceback=False)
        stack = op.traceback
        if stack is not None:
            pywrap_tf_session.TF_SetOpStackTrace(created, stack.get_user_frames())
        copy = graph._create_op_from_tf_operation(created)
    return order_after_read(copy)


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
