"""Keeps the end of a dataset from counting as a step on Keras 2."""

import contextlib

import tensorflow as tf

from tfdist._compat.keras_version import KERAS_3


def after_batch(values: object) -> contextlib.AbstractContextManager[object]:
    """Makes the operations in here wait for the batch, given tensors that are computed from it.

    Keras 2 finds the end of a dataset of unknown length by a step that fails to read. All operations of that step still run
    that do not need the batch, such as the increment of a counter. Keras's own `iterations` is left as in a single process.
    """
    if tf.executing_eagerly() or KERAS_3:
        return contextlib.nullcontext()
    graph, tensors = tf.compat.v1.get_default_graph(), tf.nest.flatten(values, expand_composites=True)
    return tf.control_dependencies([each for each in tensors if tf.is_symbolic_tensor(each) and each.graph is graph])
