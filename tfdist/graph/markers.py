"""Attaches instructions to operations, for the code that later rewrites their graph."""

from collections.abc import Sequence

import tensorflow as tf

from tfdist.attached import Field, Record


class _GraphInfo(Record):
    """The markers of a graph's operations, by name."""

    markers = Field[dict[str, "Marker"]](factory=dict)


class Marker:
    """The base class of instructions."""


def attach(op: tf.Operation, marker: Marker) -> None:
    """Attaches a marker to an operation."""
    _GraphInfo(op.graph).markers[op.name] = marker


def mark(tensors: Sequence[tf.Tensor], marker: Marker) -> list[tf.Tensor]:
    """Passes tensors through an identity operation that carries a marker."""
    outputs = tf.identity_n(list(tensors))
    attach(outputs[0].op, marker)
    return list(outputs)


def marker_of(op: tf.Operation) -> Marker | None:
    """Returns the marker of an operation; None if it has none."""
    return _GraphInfo(op.graph).markers.get(op.name)
