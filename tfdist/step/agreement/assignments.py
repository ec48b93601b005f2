"""Finds the variables that only some ranks have assigned between two steps."""

import collections
import weakref
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import tensorflow as tf

from tfdist._compat.variables import first_copy
from tfdist.attached import Field, Record
from tfdist.errors import RankMismatchError


class Assigned(NamedTuple):
    """What one rank has assigned since its last step.

    Attributes:
        metrics: The numbers of the metric variables that the coming step sums.
        others: The names of weights, learning rates and other variables that all ranks share.
    """

    metrics: Sequence[int] = ()
    others: Sequence[str] = ()


class _MetricInfo(Record):
    """A variable that a step has summed over the ranks."""

    metric_number = Field[int]()
    is_spread = Field[bool](False)
    """Whether any step leaves a part of its sum on each rank."""


class SummedMetrics:
    """The metric variables of one step, under numbers that are equal on all ranks."""

    def __init__(self, numbers: Iterator[int]) -> None:
        self._numbers = numbers
        self.variables = weakref.WeakValueDictionary[int, tf.Variable]()

    def add(self, variable: tf.Variable, *, is_on_chief: bool) -> None:
        info = _MetricInfo(first_copy(variable))
        if not _MetricInfo.metric_number.is_set(info.target):
            info.metric_number = next(self._numbers)
        info.is_spread |= not is_on_chief
        self.variables[info.metric_number] = variable

    def compare(self, by_rank: Sequence[Assigned]) -> None:
        """Raises if a reset has missed some of a metric's state."""
        for number, variable in self.variables.items():
            ranks = [rank for rank, assigned in enumerate(by_rank) if number in assigned.metrics]
            has_all_state = 0 in ranks and not _MetricInfo(first_copy(variable)).is_spread
            if 0 < len(ranks) < len(by_rank) and not has_all_state:
                raise RankMismatchError(
                    "A metric was reset or updated on some ranks only, but the others hold a part "
                    "of its state. Call `reset_state` on every rank.",
                    variable=variable.name,
                    ranks=ranks,
                )


def unequally_assigned(by_rank: Sequence[Assigned]) -> list[str]:
    """Returns the names of the other variables that some ranks have assigned, but not all."""
    first, *others = (collections.Counter(assigned.others) for assigned in by_rank)
    return sorted({name for other in others for name in (first - other) + (other - first)})
