"""Keeps a step from changing any state if it fails to read a batch at the end of a dataset.

Keras 2, Keras before 3.16 without our strategy, and a custom loop that calls `next` inside a
`tf.function` find the end of a dataset by a step that fails to read. That step's operations that do
not need the batch, such as counters and weight decay, would still run, though only on some devices.
"""

from collections.abc import Callable
from typing import TypeVar

import tensorflow as tf

_Batch = TypeVar("_Batch")


def read_in_order(read: Callable[[], _Batch]) -> _Batch:
    """Reads a batch after the graph's earlier stateful operations, and before all later ones.

    Function calls are ordered too.

    If the read failed before earlier operations had finished, it would cancel the previous step,
    and each rank would stop at a different collective.
    """
    if not tf.inside_function():
        return read()
    graph = tf.compat.v1.get_default_graph()
    if not isinstance(graph._create_op_internal, _OrderedOperations):
        graph._create_op_internal = _OrderedOperations(graph)
    return graph._create_op_internal.read(read)


def order_after_read(operation: tf.Operation) -> tf.Operation:
    """Applies the order of `read_in_order` to an operation that was created through the C API."""
    create = operation.graph._create_op_internal
    if isinstance(create, _OrderedOperations):
        create.order(operation)
    return operation


class _OrderedOperations:
    """Replaces a graph's `_create_op_internal`, to order new stateful operations around a read.

    `tf.control_dependencies` would miss replica threads, and the code that calls the iterator.
    """

    def __init__(self, graph: tf.Graph) -> None:
        self._create = graph._create_op_internal
        self._control_inputs: list[tf.Operation] = []
        self._since_read = [op for op in graph.get_operations() if op.op_def.is_stateful]
        # Each stateful operation is listed with the control inputs that were added to it.
        self._added: list[tuple[tf.Operation, set[tf.Operation]]] = []

    def read(self, read: Callable[[], _Batch]) -> _Batch:
        self._control_inputs = self._since_read
        self._since_read = []
        batch = read()
        self._control_inputs = [tensor.op for tensor in tensors_in_this_graph(batch)[:1]]
        return batch

    def __call__(self, *args: object, **kwargs: object) -> tf.Operation:
        return self.order(self._create(*args, **kwargs))

    def order(self, operation: tf.Operation) -> tf.Operation:
        if operation.op_def.is_stateful:
            added = set(self._control_inputs) - set(operation.control_inputs)
            self._added.append((operation, added))
            operation._add_control_inputs(self._control_inputs)
            self._since_read.append(operation)
        # A variable is being created. TensorFlow runs its initializer by itself, and traces again
        # for training.
        while operation.type == "VarIsInitializedOp" and self._added:
            earlier, added = self._added.pop()
            own = [op for op in earlier.control_inputs if op not in added]
            earlier._remove_all_control_inputs()
            earlier._add_control_inputs(own)
        return operation


def tensors_in_this_graph(values: object) -> list[tf.Tensor]:
    """Returns the tensors of a structure that belong to the graph that is being traced."""
    graph = tf.compat.v1.get_default_graph()
    tensors = tf.nest.flatten(values, expand_composites=True)
    return [tensor for tensor in tensors if tf.is_symbolic_tensor(tensor) and tensor.graph is graph]
