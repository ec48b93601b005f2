"""What a sharding rule can ask about an operation: its attributes, and facts about its inputs."""

from collections.abc import Sequence
from typing import cast

import numpy as np
import tensorflow as tf

from tfdist.spmd.placement import Dim, Shape, Sharded
from tfdist.spmd.program import Value

MAX_CONTENTS = 64
"""The largest number of elements of an integer tensor whose contents are tracked."""


class UnknownError(Exception):
    """Raised when a rule needs something that is not known statically. The rule is then skipped."""


class Operands:
    """The inputs and attributes of an operation. Methods raise `UnknownError` rather than guess."""

    def __init__(self, op: tf.Operation, values: Sequence[Value]) -> None:
        self.op = op
        self.type: str = op.type
        self.values = values
        self.attr = op.get_attr

    def __len__(self) -> int:
        return len(self.values)

    def shape(self, index: int = 0) -> Shape:
        shape = self.values[index].shape
        if shape is None:
            raise UnknownError
        return shape

    def rank(self, index: int = 0) -> int:
        return len(self.shape(index))

    def sharding(self, index: int = 0) -> Sharded | None:
        placement = self.values[index].placement
        return placement if isinstance(placement, Sharded) else None

    def contents(self, index: int) -> np.ndarray:
        """Returns a `Dim` for each element of a small integer input."""
        contents = self.values[index].contents
        if contents is not None:
            return contents
        shape = integers(self.shape(index))
        if np.prod(shape) > MAX_CONTENTS:
            raise UnknownError
        return np.full(shape, None, object)

    def sizes(self, index: int) -> Shape:
        """Returns the elements of an input that is a shape."""
        return tuple(self.contents(index).flat)

    def constants(self, index: int) -> list[int]:
        """Returns the elements of a constant integer input."""
        return integers(self.sizes(index))

    def axes(self, index: int, rank: int) -> list[int]:
        """Returns the axes that an input names, with negative axes made non-negative."""
        return [axis % max(rank, 1) for axis in self.constants(index)]


def integers(dims: Sequence[Dim]) -> list[int]:
    """Returns lengths as numbers, or raises `UnknownError`."""
    if not all(isinstance(dim, int) for dim in dims):
        raise UnknownError
    return cast(list[int], list(dims))
