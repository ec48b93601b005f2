"""Placements: how the replicas' local tensors relate to a tensor of the global batch.

For example, a batch of images is `Sharded`, a weight is `Replicated`, and a sum over the samples is
`Partial` until it is all-reduced.

The batch size is often unknown when a graph is planned. So this module also has symbolic lengths,
such as 3 times the batch size, and the arithmetic on them.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Iterable
from typing import TypeAlias


class Batch:
    """A set of samples that is divided among the replicas.

    A step may have several batches, as with zipped datasets. Two batches compare equal once `merge`
    has recorded that the program requires their sizes to be equal.

    Attributes:
        number: The order of creation.
        size: The global size, if it is static.
        is_input: Whether the batch comes from the input pipeline. Any other batch may be empty.
        is_selection: Whether the batch consists of the rows that a mask selects. Such a batch is
            divided unevenly, and never merged.
    """

    def __init__(
        self,
        number: int,
        size: int | None = None,
        *,
        is_input: bool = True,
        is_selection: bool = False,
    ) -> None:
        self.number = number
        self.size = size
        self.is_input = is_input
        self.is_selection = is_selection
        self._parent: Batch | None = None

    @property
    def root(self) -> Batch:
        """The earliest of the batches that were merged with this one."""
        return self if self._parent is None else self._parent.root

    def merge(self, other: Batch) -> None:
        earlier, later = sorted((self.root, other.root), key=lambda batch: batch.number)
        if earlier is not later and not (earlier.is_selection or later.is_selection):
            later._parent = earlier

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Batch) and self.root is other.root

    def __hash__(self) -> int:
        return 0  # equality changes with `merge`

    def __repr__(self) -> str:
        return f"Batch({self.root.number})"


@dataclasses.dataclass(frozen=True)
class Multiple:
    """A length that is `factor` times the size of a batch. `factor` is None if it is dynamic."""

    batch: Batch
    factor: int | None = 1


Dim: TypeAlias = int | Multiple | None
"""What is known of a length or another integer: its value, a `Multiple`, or nothing (None)."""
Shape: TypeAlias = tuple[Dim, ...]


@dataclasses.dataclass(frozen=True)
class Replicated:
    """Every replica has the global tensor."""


@dataclasses.dataclass(frozen=True)
class Sharded:
    """Each replica has the part of one axis that belongs to its samples.

    The axis is laid out as (blocks, samples, rows per sample). Concatenating batches gives several
    blocks. For example, a GAN's real and generated images are two blocks, and a replica holds its
    samples of each.
    """

    axis: int
    batch: Batch
    blocks: int = 1


@dataclasses.dataclass(frozen=True)
class Partial:
    """The global tensor is a reduction, such as the sum, of the replicas' tensors.

    A replica that has no samples of `batch` computes on a dummy (stand-in) sample, so its tensor is
    left out of the reduction. If `batch` is None, the tensors of all replicas are included.
    """

    batch: Batch | None
    reduction: str = "Sum"


@dataclasses.dataclass(frozen=True)
class PerReplica:
    """Each replica has a different value, such as its batch normalization statistics."""


Placement: TypeAlias = Replicated | Sharded | Partial | PerReplica
REPLICATED = Replicated()
PER_REPLICA = PerReplica()
SUMMED = Partial(None)


class NotPartitionableError(Exception):
    """Raised if a graph cannot be partitioned, so that every replica must run the whole batch."""


def is_sum(placement: Placement) -> bool:
    """Returns whether the global tensor is the sum of the replicas' tensors."""
    return isinstance(placement, Partial) and placement.reduction == "Sum"


def is_known(dim: Dim) -> bool:
    """Returns whether a length follows from the batch sizes alone."""
    return isinstance(dim, int) or (isinstance(dim, Multiple) and dim.factor is not None)


def static_length(dim: Dim) -> int | None:
    """Returns a length as a number; None if it is not known before the graph runs."""
    if not isinstance(dim, Multiple):
        return dim
    size = dim.batch.root.size
    if size is None or dim.factor is None:
        return None
    return size * dim.factor


def as_multiple(dim: Dim, batch: Batch) -> Multiple | None:
    """Returns a length as a multiple of a batch's size; None if it is not known to be one."""
    if isinstance(dim, Multiple) and dim.batch == batch:
        return dim
    length = static_length(dim)
    size = batch.root.size
    if length == 0:
        return Multiple(batch, 0)
    if length is None or length < 0 or not size or length % size:
        return None
    return Multiple(batch, length // size)


def factor_of(dim: Dim, batch: Batch) -> int | None:
    """Returns a length divided by a batch's size; None unless that is a known integer."""
    multiple = as_multiple(dim, batch)
    return None if multiple is None else multiple.factor


def are_equal(first: Dim, second: Dim) -> bool:
    """Returns whether two lengths are known to be equal."""
    if static_length(first) is not None:
        return static_length(first) == static_length(second)
    return is_known(first) and first == second


def add(first: Dim, second: Dim) -> Dim:
    """Returns what is known of a sum."""
    if isinstance(first, int) and isinstance(second, int):
        return first + second
    if isinstance(second, Multiple):
        first, second = second, first
    if not isinstance(first, Multiple):
        return None
    other = as_multiple(second, first.batch)
    if other is None:
        return None
    if first.factor is None or other.factor is None:
        return Multiple(first.batch, None)
    factor = first.factor + other.factor
    return Multiple(first.batch, factor) if factor else 0


def multiply(first: Dim, second: Dim) -> Dim:
    """Returns what is known of a product."""
    if first == 0 or second == 0:
        return 0
    if isinstance(first, int) and isinstance(second, int):
        return first * second
    if not isinstance(first, Multiple):
        first, second = second, first
    if not isinstance(first, Multiple):
        return None
    length = static_length(second)
    if first.factor is None or length is None:
        return Multiple(first.batch, None)
    return Multiple(first.batch, first.factor * length)


def product(dims: Iterable[Dim]) -> Dim:
    """Returns what is known of the number of elements of a shape."""
    one: Dim = 1
    return functools.reduce(multiply, dims, one)


def divide(first: Dim, second: Dim) -> Dim:
    """Returns what is known of a quotient; None unless it is known to have no remainder."""
    if second == 1:
        return first
    if isinstance(second, Multiple):
        return divide(factor_of(first, second.batch), second.factor)
    if first is None or not second:
        return None
    if isinstance(first, int):
        return None if first % second else first // second
    if first.factor is None or first.factor % second:
        return divide(static_length(first), second)
    return Multiple(first.batch, first.factor // second)


def most_specific(dims: Iterable[Dim]) -> Dim:
    """Returns the most informative of several descriptions of the same length.

    A `Multiple` is preferred to a number, and a number to None.
    """
    return max(dims, key=lambda dim: (isinstance(dim, Multiple), is_known(dim)), default=None)
