"""The registry of rules, and helpers for labeling axes."""

from collections.abc import Callable, Collection, Hashable, Sequence
from typing import NamedTuple, TypeAlias

from tfdist.spmd.operands import Operands
from tfdist.spmd.placement import Shape
from tfdist.spmd.signature import Signature

Labeling: TypeAlias = Callable[[Operands], Signature]
Ranks: TypeAlias = Collection[int | None]
KerasRule: TypeAlias = Callable[[object, Ranks], bool]
"""Returns whether a built-in layer, loss or metric is per sample, for inputs of these ranks."""

FIRST = (slice(0, 1),)
SECOND = (slice(1, 2),)
EITHER = FIRST + SECOND
ALL = (slice(None),)


class Rule(NamedTuple):
    """What is known of a type of operation.

    Attributes:
        signature: Labels the axes of an operation, or raises `UnknownError`.
        linear: The groups of inputs in which the operation is jointly linear. `Add` has one group
            of both inputs, and `Mul` has a group for each. The operation can run on partial sums in
            one group, if its other inputs are replicated.
    """

    signature: Labeling
    linear: Sequence[slice]


RULES: dict[str, Rule] = {}
KERAS_RULES: dict[str, KerasRule] = {}


def rule(types: str, linear: Sequence[slice] = ()) -> Callable[[Labeling], Labeling]:
    """Registers a function as the rule of operation types, which are separated by spaces."""

    def register(function: Labeling) -> Labeling:
        RULES.update(dict.fromkeys(types.split(), Rule(function, linear)))
        return function

    return register


def keras_rule(names: str) -> Callable[[KerasRule], KerasRule]:
    """Registers a function as the rule of Keras's layer classes or loss functions."""

    def register(function: KerasRule) -> KerasRule:
        KERAS_RULES.update(dict.fromkeys(names.split(), function))
        return function

    return register


def labels(rank: int, without: Collection[int] = ()) -> list[Hashable]:
    """Labels each axis by its position, except that the axes in `without` get None.

    An axis labeled None is never sharded. For example, `labels(3, [1])` is `[0, None, 2]`.
    """
    return [None if axis in without else axis for axis in range(rank)]


def leading(count: int, rank: int) -> list[Hashable]:
    """Labels the first `count` axes by their position, and the remaining axes by None."""
    return labels(rank, range(count, rank))


def broadcast(shape: Shape, rank: int) -> list[Hashable]:
    """Labels each axis by the position that it has after broadcasting to `rank` axes.

    An axis of length 1 gets None. For example, shape `(5, 1)` and rank 3 give `[1, None]`.
    """
    return [None if dim == 1 else axis for axis, dim in enumerate(shape, rank - len(shape))]
