"""What code that is traced into a step tells the compiler, and learns of it."""

import contextlib
import enum
import itertools
from collections.abc import Sequence

import tensorflow as tf

_ATTRIBUTE = "_tfdist_outside_xla"
COMPILED = "tfdist_is_compiled"
"""The attribute that is set on the graph of a compiled step."""


class Outside(enum.IntEnum):
    """Why an operation runs outside of XLA."""

    HOST = 1
    """XLA has no kernel for it, or, as for an assertion, one that does nothing."""
    DYNAMIC = 2
    """The shapes of its results vary from step to step, and each new shape would be compiled.

    Their consumers stay out too.
    """
    BOUNDARY = 3
    """It only ends a segment."""


def is_compiled(graph: tf.Graph | None = None) -> bool:
    """Whether a graph, by default the current one, is part of a step that XLA will compile."""
    graph = graph or (None if tf.executing_eagerly() else tf.compat.v1.get_default_graph())
    while graph is not None and not getattr(graph, COMPILED, False):
        graph = getattr(graph, "outer_graph", None)
    return graph is not None


def outside_xla(reason: Outside = Outside.HOST) -> contextlib.AbstractContextManager[None]:
    """Keeps the operations that are created in here out of the segments of a compiled step; an
    inner scope does not weaken it.
    """
    if not is_compiled():
        return contextlib.nullcontext()
    graph = tf.compat.v1.get_default_graph()
    outer = graph._attr_scope_map.get(_ATTRIBUTE)
    return graph._attr_scope(
        {
            _ATTRIBUTE: outer
            if outer and outer.i == Outside.DYNAMIC
            else tf.compat.v1.AttrValue(i=reason)
        }
    )


def reason_of(node: tf.compat.v1.NodeDef) -> Outside | None:
    """The reason of the `outside_xla` in which an operation was created."""
    return Outside(node.attr[_ATTRIBUTE].i) if _ATTRIBUTE in node.attr else None


def end_segment(tensors: Sequence[tf.Tensor | tf.Operation]) -> tf.Operation:
    """An operation that follows some tensors; whatever depends on it is compiled into a later
    segment.
    """
    with outside_xla(Outside.BOUNDARY), tf.control_dependencies(list(tensors)):
        return tf.no_op("tfdist_end_segment")


def cut_after_buckets(values: list[list[tf.Tensor]], buckets: list[list[int]]) -> None:
    """Has the backward pass compiled in one segment for each bucket: a compiled function hands over
    all of its results at once.
    """
    for earlier, later in itertools.pairwise(buckets):
        with tf.control_dependencies(
            [end_segment([copy for index in earlier for copy in values[index]])]
        ):
            for index in later:
                values[index] = list(map(_identity, values[index]))


def _identity(tensor: tf.Tensor) -> tf.Tensor:
    with tf.device(tensor.device):
        return tf.identity(tensor)
