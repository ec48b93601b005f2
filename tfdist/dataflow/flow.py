"""What the rules for the batch axis take and return."""

import enum
from typing import NamedTuple

import numpy as np
import tensorflow as tf

from tfdist.dataflow.operations import Operation


class Effect(enum.Enum):
    """What becomes of the batch axis."""

    KEPT = enum.auto()
    SUMMED = enum.auto()
    AVERAGED = enum.auto()
    MAXIMUM = enum.auto()
    MINIMUM = enum.auto()
    COMPARED = enum.auto()
    """Each sample's result depends on other samples."""
    UNKNOWN = enum.auto()


REDUCTIONS = {
    "All": Effect.MINIMUM,
    "Any": Effect.MAXIMUM,
    "Max": Effect.MAXIMUM,
    "Mean": Effect.AVERAGED,
    "Min": Effect.MINIMUM,
    "Sum": Effect.SUMMED,
}


class Flow(NamedTuple):
    """The batch axis of an output; see `Dependence`."""

    effect: Effect
    axis: int = 0
    is_certain: bool = True
    is_regular: bool | None = None
    """None if it is as regular as the inputs."""


class Batched(NamedTuple):
    """An input with a batch axis; `rank` is 0 if it is not known."""

    arg: int
    axis: int
    rank: int


def static_axes(operation: Operation, arg: int, rank: int) -> list[int] | None:
    """The axes that an input names, counted from 0; None if they are not known."""
    values = tf.get_static_value(operation.inputs[arg])
    if values is None or (not rank and np.any(values < 0)):
        return None
    return [int(axis) + rank if axis < 0 else int(axis) for axis in np.ravel(values)]
