"""Copies the operations of a traced graph into another."""

from collections.abc import Mapping, Sequence

import tensorflow as tf
from tensorflow.python.client import pywrap_tf_session
from tensorflow.python.framework import ops
from tensorflow.python.ops.handle_data_util import copy_handle_data

from tfdist.graph.markers import attach, marker_of
from tfdist.graph.read_order import order_after_read
from tfdist.graph.traversal import (
    function_names,
    interface_of,
)

# About half of a step's operations. No error names them, and a copied stack takes tens of kB.
_INFALLIBLE = frozenset(("Const", "Identity", "NoOp", "Shape", "StopGradient"))


def create_like(
    op: tf.Operation,
    inputs: Sequence[tf.Tensor],
    overrides: Mapping[str, tf.compat.v1.AttrValue] | None = None,
    *,
    always_with_stack: bool = False,
) -> tf.Operation:
    """Copies an operation into the current graph and device scope, with other inputs.

    The copy keeps the original's marker. If it can fail, or `always_with_stack` is set, it also
    keeps the stack trace, so that an error names the user's line.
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

    for function in function_names(op):
        for name in [function, *_implementations(op.graph, function)]:
            _add_function(op.graph, name, graph)
    if op.graph._get_function(op.type) is not None:
        _add_function(op.graph, op.type, graph)

    # This is `Graph.create_op` without its copies and checks, which would double the time.
    captured = [graph.capture(tensor) for tensor in inputs]
    after = graph._control_dependencies_for_inputs({tensor.op for tensor in captured})
    with graph._mutation_lock():
        created = ops._create_c_op(graph, definition, captured, after, extract_traceback=False)
        stack = op.traceback if always_with_stack or op.type not in _INFALLIBLE else None
        if stack is not None:
            # TensorFlow filters again for an error, which empties a filtered trace but not a slice.
            pywrap_tf_session.TF_SetOpStackTrace(created, stack.get_user_frames()[:])
        copy = graph._create_op_from_tf_operation(created)
    if marker := marker_of(op):
        attach(copy, marker)
    return order_after_read(copy)


def _add_function(source: tf.Graph, name: str, target: tf.Graph) -> None:
    function = source._get_function(name)
    if hasattr(function, "add_to_graph"):  # a function of TensorFlow 1, as in the CTC loss
        function.add_to_graph(target)
    else:
        target._add_function_recursive(function)


def _implementations(graph: tf.Graph, function: str) -> list[str]:
    """Returns the functions that TensorFlow may substitute for a function, such as cuDNN's LSTM."""
    interface = interface_of(graph, function)
    if not interface:
        return []
    return [name for name in graph._functions if interface_of(graph, name) == interface]


def copy_operation(
    op: tf.Operation, inputs: Sequence[tf.Tensor], *, on_shards: bool = False
) -> tf.Operation:
    """Copies an operation into the current graph, on the original's device.

    The outputs get the original's static shapes, unless `on_shards` says that the inputs are only
    shards of the original inputs.
    """
    with tf.compat.v1.get_default_graph().device(op.device):
        new = create_like(op, inputs)
    if not on_shards:
        for traced, output in zip(op.outputs, new.outputs, strict=True):
            output.set_shape(traced.shape)
            copy_handle_data(traced, output)
    return new
