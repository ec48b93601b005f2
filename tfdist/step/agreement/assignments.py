"""Compares what the ranks have assigned between two steps."""

import itertools
import weakref
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import tensorflow as tf

from tfdist._compat.variables import first_copy
from tfdist.attached import Field, Record
from tfdist.errors import RankMismatchError
from tfdist.state.summaries import are_equal_up_to_rounding, Summary
from tfdist.step.agreement.constants import MAX_LINES


class Assigned(NamedTuple):
    """What one rank has assigned since its last step.

    Attributes:
        metrics: The numbers of the metric variables that the coming step sums.
        others: The names and values of weights, learning rates and other shared variables.
    """

    metrics: Sequence[int] = ()
    others: Sequence[tuple[str, Summary]] = ()

    def by_name(self) -> dict[str, list[Summary]]:
        """Groups `others`, since several variables may have one name."""
        groups: dict[str, list[Summary]] = {}
        for name, summary in self.others:
            groups.setdefault(name, []).append(Summary(*summary))  # JSON has made a list of it
        return groups


class _MetricInfo(Record):
    """What is recorded about a metric's variable, which steps sum over the ranks."""

    metric_number = Field[int]()
    is_spread = Field[bool](False)
    """Whether any step leaves a part of the metric's state on each rank, and not all on rank 0."""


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
        """Raises if only some ranks have reset or updated a metric whose state others hold too."""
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


def check_assigned_values(by_rank: Sequence[Assigned]) -> None:
    """Raises unless all ranks have assigned the same variables and values, up to rounding."""
    first, *others = (assigned.by_name() for assigned in by_rank)
    for rank, other in enumerate(others, 1):
        lines = []
        for name in sorted(first.keys() | other.keys()):
            for ours, theirs in itertools.zip_longest(first.get(name, ()), other.get(name, ())):
                if ours is None or theirs is None or not are_equal_up_to_rounding(ours, theirs):
                    ours, theirs = (value or "not assigned" for value in (ours, theirs))
                    lines.append(f"{name}: {ours} on rank 0, {theirs} on rank {rank}")
        if lines:
            raise RankMismatchError(
                "Between two steps, ranks have given a variable different values, or only some "
                "have assigned it. Run the callback or code that changes it on every rank, with "
                "the same values, or call `strategy.broadcast(variables)` on all ranks afterwards.",
                differences=lines[:MAX_LINES],
            )
