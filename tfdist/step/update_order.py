"""Updates one variable after another, where a single thread runs them all anyway.

An all-reduce makes all gradients ready at once. TensorFlow then interleaves the operations of all
updates, and each finds its operands evicted from the CPU's cache.
"""

import contextlib
from collections.abc import Iterator

import tensorflow as tf

from tfdist._compat.variables import first_copy
from tfdist.attached import Field, Record
from tfdist.xla.scopes import is_compiled

_MIN_ELEMENTS = 2**15


class _GraphInfo(Record):
    """The writes of a graph's latest update."""

    last_update = Field[list[tf.Operation]](factory=list)


@contextlib.contextmanager
def after_previous_update(variable: tf.Variable) -> Iterator[None]:
    """Makes the operations in here wait for the update of the previous large variable."""
    is_large = (variable.shape.num_elements() or 0) >= _MIN_ELEMENTS
    if not is_large or not tf.inside_function() or is_compiled():
        yield
        return

    graph = tf.compat.v1.get_default_graph()
    with tf.control_dependencies(_GraphInfo(graph).last_update):
        yield
    uses = graph.capture(first_copy(variable).handle).consumers()
    # Waiting for a read would keep it from being pruned.
    _GraphInfo(graph).last_update = [op for op in uses if not op.outputs]
