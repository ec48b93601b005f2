"""Runs a step's barrier before its forward pass, on a rank that has one inter-op thread."""

import contextlib
from collections.abc import Iterator

import tensorflow as tf

from tfdist.comm.graph_state import graph_state
from tfdist.comm.process_group import ProcessGroup
from tfdist.step.batch_division import of_replicas


@contextlib.contextmanager
def after_barrier(arguments: object, group: ProcessGroup) -> Iterator[None]:
    """Makes the operations of this block that read the step's arguments wait for its barrier.

    The forward pass needs nothing from the barrier, so TensorFlow may run either first, and ranks
    can differ in that. A rank whose only thread waits in the barrier would then start its forward
    pass when another has finished its own.

    `tf.control_dependencies` would miss the replicas' threads.
    """
    if not group.is_serial or group.in_local_step or tf.executing_eagerly():
        yield
        return

    graph = tf.compat.v1.get_default_graph()
    barrier = graph_state().get("barrier")
    num_earlier_ops = len(graph.get_operations())
    yield
    if barrier is None or barrier.graph is not graph:
        return

    operations = graph.get_operations()[num_earlier_ops:]
    # TensorFlow runs the initializer of a new variable by itself, and traces again for training.
    if any(op.type == "VarIsInitializedOp" for op in operations):
        return

    inputs = {id(tensor) for tensor in _tensors_in(of_replicas(arguments, group))}
    for external, internal in getattr(graph, "captures", ()):
        if id(external) in inputs:
            inputs.add(id(internal))
    for op in operations:
        if any(id(tensor) in inputs for tensor in op.inputs):
            op._add_control_inputs([barrier.op])


def _tensors_in(structure: object) -> Iterator[tf.Tensor]:
    """Yields the dense tensors, and the values of ragged and sparse ones."""
    for value in tf.nest.flatten(structure):
        if isinstance(value, tf.RaggedTensor | tf.SparseTensor):
            yield from _tensors_in(value.values)
        elif isinstance(value, tf.Tensor):
            yield value
