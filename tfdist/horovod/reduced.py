"""Recognizes the gradients that a script has received reduced, so that they count only once."""

from typing import TypeAlias

import tensorflow as tf

from tfdist.attached import Field, Record
from tfdist.comm.tensors import Gradient

Signature: TypeAlias = tuple[str, tuple[int | None, ...] | None]


class _ReducedInfo(Record):
    """A gradient that a script has received reduced, or the variable of one."""

    is_reduced = Field[bool](False)


def mark_reduced(value: Gradient | tf.Variable) -> None:
    """Marks a reduced gradient, or its variable."""
    _ReducedInfo(_marked_part(value)).is_reduced = True


def is_reduced(value: Gradient | tf.Variable) -> bool:
    """Returns whether `mark_reduced` was called with a value."""
    return _ReducedInfo(_marked_part(value)).is_reduced


def signature_of(gradient: Gradient) -> Signature:
    """Returns what a gradient keeps when a script clips or scales it."""
    if isinstance(gradient, tf.IndexedSlices):
        return "slices", None
    shape = tf.convert_to_tensor(gradient).shape
    return "tensor", None if shape.rank is None else tuple(shape)


def _marked_part(value: Gradient | tf.Variable) -> tf.Tensor | tf.Variable:
    """Clipping makes new slices with the same indices."""
    return value.indices if isinstance(value, tf.IndexedSlices) else value
