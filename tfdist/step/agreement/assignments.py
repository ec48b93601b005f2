"""Finds the variables that only some ranks have assigned between two steps."""

import collections
from collections.abc import Sequence
from typing import NamedTuple

import tensorflow as tf

from tfdist.errors import RankMismatchError


class Assigned(NamedTuple):
    """What one rank has assigned since its last step.

    Attributes:
        metrics: Indices among the metric variables that the coming step sums.
        others: The names of weights, learning rates and other variables that all ranks share.
    """

    metrics: Sequence[int] = ()
    others: Sequence[str] = ()


def compare_metrics(
    by_rank: Sequence[Assigned], metrics: Sequence[tf.Variable], *, are_on_chief: bool
) -> None:
    """Raises if a reset has missed some of a metric's state, which is a sum over the ranks.

    Args:
        by_rank: What each rank has assigned.
        metrics: The metric variables of the step.
        are_on_chief: Whether the step leaves all of their state on rank 0.
    """
    for index, variable in enumerate(metrics):
        ranks = [rank for rank, assigned in enumerate(by_rank) if index in assigned.metrics]
        if 0 < len(ranks) < len(by_rank) and not (are_on_chief and ranks[0] == 0):
            raise RankMismatchError(
                "A metric was reset or updated on some ranks only, but the others hold a part of "
                "its state. Call `reset_state` on every rank.",
                variable=variable.name,
                ranks=ranks,
            )


def unequally_assigned(by_rank: Sequence[Assigned]) -> list[str]:
    """Returns the names of the other variables that some ranks have assigned, but not all."""
    first, *others = (collections.Counter(assigned.others) for assigned in by_rank)
    return sorted({name for other in others for name in (first - other) + (other - first)})
