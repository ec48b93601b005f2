"""What an operation does to the batch axis."""

import enum
from typing import NamedTuple

from tfdist.spmd.program import Value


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
    is_assumed: bool = False
    is_regular: bool | None = None
    """None if it is as regular as the inputs."""
    symbolic: Value | None = None
