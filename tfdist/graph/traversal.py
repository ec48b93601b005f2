"""Walks the operations of traced graphs, and the functions that they call."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Sequence

import tensorflow as tf
from tensorflow.python.framework import op_def_registry

from tfdist.graph.user_code import Owner, owner_of_file


def needed_operations(graph: tf.Graph, roots: Sequence[tf.Operation] = ()) -> list[tf.Operation]:
    """Returns the operations that `roots` need, in topological order.

    The roots default to the graph's results and side effects.

    The order of creation is not always topological, since an operation's inputs can be replaced
    later.
    """
    seen = {tensor.op for tensor in graph.inputs}
    order = []
    roots = roots or sorted(
        {*(tensor.op for tensor in graph.outputs), *graph.control_outputs}, key=lambda op: op._id
    )
    stack = [(op, False) for op in reversed(roots)]
    while stack:
        op, is_ready = stack.pop()
        if is_ready:
            order.append(op)
        elif op not in seen:
            seen.add(op)
            sources = [
                *(tensor.op for tensor in op.inputs),
                *sorted(op.control_inputs, key=lambda control: control._id),
            ]
            stack += [(op, True), *((source, False) for source in reversed(sources))]
    return order


def in_order(graph: tf.Graph) -> list[tf.Operation]:
    """Returns a graph's operations in topological order, without the function's inputs.

    The order of tracing is kept where possible.
    """
    return needed_operations(graph, graph.get_operations())


def called_graphs(op: tf.Operation) -> list[tf.Graph]:
    """Returns the graphs that an op calls, in attribute order, with None for an unknown one."""
    return [getattr(op.graph._get_function(name), "graph", None) for name in function_names(op)]


def function_names(op: tf.Operation) -> list[str]:
    """Returns the names of the functions that an operation calls, in attribute order."""
    names = []
    for attribute in _function_attributes(op.type):
        value = op.get_attr(attribute)
        names += [function.name for function in (value if isinstance(value, list) else [value])]
    return names


@functools.cache
def _function_attributes(op_type: str) -> list[str]:
    definition = op_def_registry.get(op_type)
    return [attr.name for attr in getattr(definition, "attr", ()) if "func" in attr.type]


def interface_of(graph: tf.Graph, function: str) -> bytes:
    """Returns a function's `api_implements` attribute; empty if it has none.

    TensorFlow may replace a function by another with the same attribute, such as an LSTM by
    cuDNN's.
    """
    attributes = graph._get_function(function).cached_definition.attr
    return attributes["api_implements"].s if "api_implements" in attributes else b""


def upstream_ops(value: object) -> set[tf.Operation]:
    """Returns the operations that a value depends on, back to variables, inputs and gradients.

    The result is empty for eager values.
    """
    frontier = {
        part.op
        for part in tf.nest.flatten(value, expand_composites=True)
        if tf.is_symbolic_tensor(part)
    }
    visited = set()
    while frontier:
        visited |= frontier
        producers: set[tf.Operation] = set()
        for op in frontier:
            if "gradient_tape/" not in op.name:
                producers.update(tensor.op for tensor in op.inputs)
        frontier = producers - visited
    return visited


def depends_on_samples(value: object) -> bool:
    """Returns whether a graph value depends on samples or gradients.

    Variables, constants and noise do not count.
    """
    ops = upstream_ops(value)
    has_input = any(op.type == "Placeholder" and op.outputs[0].dtype != tf.resource for op in ops)
    return has_input or any("GetNext" in op.type or "gradient_tape/" in op.name for op in ops)


def captured_by(tensor: tf.Tensor) -> tf.Tensor | None:
    """Returns the outer tensor that a function's placeholder captures; None if there is none."""
    captures = getattr(tensor.graph, "captures", ()) if tf.is_symbolic_tensor(tensor) else ()
    return next((outer for outer, inner in captures if inner is tensor), None)


def sources_of(op: tf.Operation) -> list[tf.Operation]:
    """Returns the operations that an operation waits for."""
    return [*(tensor.op for tensor in op.inputs), *op.control_inputs]


def body_of(op: tf.Operation, attribute: str) -> tf.Graph:
    """Returns the graph of a function that an operation calls."""
    return op.graph._get_function(op.get_attr(attribute).name).graph


def with_nested(operations: Iterable[tf.Operation]) -> list[tf.Operation]:
    """Returns operations, followed by those of all functions that they call."""
    ops = list(operations)
    visited = set()
    for op in ops:
        for graph in called_graphs(op):
            if graph is not None and graph not in visited:
                visited.add(graph)
                ops.extend(graph.get_operations())
    return ops


def user_line(op: tf.Operation) -> str:
    """Returns "file:line" of the innermost user code that created an operation.

    Returns "an unknown line" if the operation's stack trace has no user code.
    """
    for frame in reversed(list(op.traceback or ())):
        if owner_of_file(frame.filename) is Owner.USER:
            return f"{frame.filename}:{frame.lineno}"
    return "an unknown line"
