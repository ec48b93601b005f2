"""Keeps the end of a dataset from counting as a step.

Keras before 3.16, and a custom loop that calls `next` inside a `tf.function`, find the end of a dataset by a step that fails to
read. Its operations that do not need the batch, such as counters and weight decay, would still run, and not on all devices.
"""

import contextlib

import tensorflow as tf

from tfdist._compat.keras_version import keras


def wait_for_read(batch: object) -> None:
    """Makes each stateful operation that is traced from now on, function calls included, wait until this batch has been read.

    `tf.control_dependencies` would miss the replica threads, and the caller's code, which an iterator cannot enclose.
    """
    if not tf.inside_function() or not (tensors := _in_this_graph(batch)):
        return
    graph, read = tensors[0].graph, tensors[0].op

    def create(*args: object, **kwargs: object) -> tf.Operation:
        operation = type(graph)._create_op_internal(graph, *args, **kwargs)
        if operation.op_def.is_stateful:
            operation._add_control_inputs([read])
        return operation

    graph._create_op_internal = create  # replaces that of an earlier read, which this one waits for


def after_batch(values: object) -> contextlib.AbstractContextManager[object]:
    """The same for an optimizer that may run without our iterator, given tensors that are computed from the batch."""
    may_fail = tf.inside_function() and keras.__version__.startswith(("2.", "3.15."))
    return tf.control_dependencies(_in_this_graph(values)) if may_fail else contextlib.nullcontext()


def _in_this_graph(values: object) -> list[tf.Tensor]:
    graph, tensors = tf.compat.v1.get_default_graph(), tf.nest.flatten(values, expand_composites=True)
    return [each for each in tensors if tf.is_symbolic_tensor(each) and each.graph is graph]
