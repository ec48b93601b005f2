"""Recognizes gradients that are already all-reduced, so that they are not reduced twice."""

from typing import TypeAlias

import tensorflow as tf

from tfdist.attached import Field, Record
from tfdist.comm.tensors import Gradient

Signature: TypeAlias = tuple[str, tuple[int | None, ...] | None]


class _ReducedInfo(Record):
    """What tfdist attaches to an all-reduced gradient that a script holds, or to its variable."""

    is_reduced = Field[bool](False)


def mark_reduced(value: Gradient | tf.Variable) -> None:
    """Marks a reduced gradient, or its variable."""
    _ReducedInfo(_marked_part(value)).is_reduced = True


def is_reduced(value: Gradient | tf.Variable) -> bool:
    """Returns whether `mark_reduced` was called with a value."""
    return _ReducedInfo(_marked_part(value)).is_reduced


def signature_of(gradient: Gradient) -> Signature:
    """Returns a gradient's kind (tensor or slices) and, for a tensor, its shape.

    Both stay the same when a script clips or scales the gradient.
    """
    if isinstance(gradient, tf.IndexedSlices):
        return "slices", None
    shape = tf.convert_to_tensor(gradient).shape
    return "tensor", None if shape.rank is None else tuple(shape)


def _marked_part(value: Gradient | tf.Variable) -> tf.Tensor | tf.Variable:
    """Returns the object that carries the mark: the indices of slices, else the value itself.

    Clipping creates new slices, but keeps the same indices tensor.
    """
    return value.indices if isinstance(value, tf.IndexedSlices) else value
