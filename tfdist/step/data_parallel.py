"""The data-parallel group, on which a sync policy acts."""

from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tfdist.comm.process_group import ProcessGroup
from tfdist.comm.reducers.reducer_state import ReducerState


class DataParallelGroup:
    """The ranks that hold the same weights as this one.

    By default that is all ranks, and each holds all weights.
    """

    def __init__(self, group: ProcessGroup) -> None:
        self._group = group

    @property
    def rank(self) -> int:
        return self._group.rank // self._group.ranks_per_model

    @property
    def size(self) -> int:
        return self._group.size // self._group.ranks_per_model

    def within(self, groups: Sequence[Sequence[int]]) -> Sequence[Sequence[int]]:
        """Divides disjoint groups of ranks into their data-parallel groups."""
        return groups

    def held(self, variable: tf.Variable) -> tf.Variable:
        """Returns the variable if this group holds it, or else an empty placeholder.

        Placeholders keep the indices of variables equal on all ranks.
        """
        return variable

    def all_reduce(
        self, tensors: Sequence[tf.Tensor], state: ReducerState | None = None
    ) -> list[tf.Tensor]:
        """Sums tensors between local steps; compressed if a state holds the residuals."""
        return self._group.all_reduce([[tensor] for tensor in tensors], state)

    def all_gather_stacked(self, array: np.ndarray, purpose: str = "") -> np.ndarray:
        """Returns the arrays of the group's ranks, stacked."""
        return self._group.all_gather_stacked(array, purpose)

    def tie(self, variables: Sequence[tf.Variable], updates: list[tf.Tensor]) -> list[tf.Tensor]:
        """Gives all groups that hold a variable the same update of it.

        Updates would otherwise differ, since each group rounds or compresses its own.
        """
        return updates

    def publish_metrics(self, written: Sequence[tf.Variable], *, ends_round: bool = False) -> None:
        """Sums metrics over the ranks of one copy of the model.

        Each rank contributes its own values or, with `ends_round`, its group's totals.
        """
