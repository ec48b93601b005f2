"""The part of the model that this rank holds, for features that act on weights between steps."""

from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tfdist._compat.variable_info import StageInfo, VariableInfo
from tfdist._compat.variables import first_copy, total_of, unwrap
from tfdist.comm.named_subgroup import NamedSubgroup
from tfdist.comm.process_group import ProcessGroup
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.reducers.selection import Groups
from tfdist.comm.tensors import host_variable
from tfdist.errors import UnsupportedError


class ModelPartition:
    """Says which weights this rank holds in local steps, and reduces them among their holders.

    One copy of the model is divided among the `group.ranks_per_model` consecutive ranks of the
    subgroup "model". Ranks that hold the same part form the subgroup "data". Usually the model is
    not divided: then there are no such subgroups, and each rank holds everything.
    """

    def __init__(self, group: ProcessGroup) -> None:
        self._group = group
        self._placeholders: dict[tuple[int, tf.DType], tf.Variable] = {}

    @property
    def _is_divided(self) -> bool:
        return self._group.ranks_per_model > 1

    @property
    def _peers(self) -> ProcessGroup | NamedSubgroup:
        return self._group["data"] if self._is_divided else self._group

    @property
    def rank(self) -> int:
        """This rank's index among its peers: the ranks that hold the same weights."""
        return self._peers.rank

    @property
    def size(self) -> int:
        """The number of peers, which is that of the model's copies."""
        return self._peers.size

    def all_gather_stacked(self, array: np.ndarray, purpose: str = "") -> np.ndarray:
        """Returns the peers' arrays, stacked. This is a collective: every rank must call it."""
        return self._peers.all_gather_stacked(array, purpose)

    def within(self, groups: Groups) -> Groups:
        """Divides disjoint groups of ranks into those that hold the same weights."""
        size = self._group.ranks_per_model
        peers = []
        for ranks in groups:
            for first in sorted({rank - rank % size for rank in ranks}):
                of_model = tuple(range(first, first + size))
                if not set(of_model) <= set(ranks):
                    raise UnsupportedError(
                        'With scope="hosts" each host trains alone, so it must hold whole '
                        'pipelines: use scope="ranks".',
                        pipeline_across_hosts=of_model,
                    )
            for part in range(size):
                peers.append(sorted(ranks)[part::size])
        return peers

    def held(self, variable: tf.Variable) -> tf.Variable:
        """Returns the variable if this rank holds it, or else an empty placeholder.

        Placeholders keep the indices of variables equal on all ranks.
        """
        if not self._is_divided:
            return variable
        weight = VariableInfo(variable).slot_of
        if weight is None:
            weight = variable
        rank = self._group["model"].rank
        if rank in StageInfo.stage_ranks.get(weight, [rank]):
            return variable

        axes = max(variable.shape.rank, 1)
        dtype = variable.dtype
        if (axes, dtype) not in self._placeholders:
            empty = np.zeros([0] * axes, dtype.as_numpy_dtype)
            self._placeholders[axes, dtype] = host_variable(empty, dtype)
        return self._placeholders[axes, dtype]

    def all_reduce(
        self, tensors: Sequence[tf.Tensor], state: ReducerState | None = None
    ) -> list[tf.Tensor]:
        """Sums tensors over the peers; compressed if a state holds the residuals.

        This is a collective: every rank must call it.
        """
        if not self._is_divided:
            return self._group.all_reduce([[tensor] for tensor in tensors], state)

        by_dtype: dict[tf.DType, list[int]] = {}
        for index, tensor in enumerate(tensors):
            if tensor.shape.num_elements():
                by_dtype.setdefault(tensor.dtype, []).append(index)
        totals = list(tensors)
        for indices in by_dtype.values():
            scope = None
            if state is not None:
                scope = state.within(f"weights {indices[0]}-{indices[-1]}")
            sums = self._group["data"].all_reduce_fused([tensors[i] for i in indices], scope)
            for index, total in zip(indices, sums, strict=True):
                totals[index] = total
        return totals

    def tie(self, variables: Sequence[tf.Variable], updates: list[tf.Tensor]) -> list[tf.Tensor]:
        """Returns `updates`, in which each tied weight has the update of its owner.

        A tied weight is one that the stages of several ranks train. Their updates would otherwise
        differ, since each rank rounds or compresses its own. This is a collective of those ranks.
        """
        if not self._is_divided:
            return updates
        updates = list(updates)
        for index, variable in sorted(
            enumerate(variables), key=lambda item: StageInfo(item[1]).order
        ):
            if is_tied(variable) and self.held(variable) is variable:
                is_owner = self._group["model"].rank == StageInfo(variable).owner
                holders = self._group[tied_subgroup_name(variable, in_one_model=True)]
                (updates[index],) = holders.all_reduce_fused([updates[index] * float(is_owner)])
        return updates

    def publish_metrics(self, written: Sequence[tf.Variable], *, ends_round: bool = False) -> None:
        """Sums metrics over the ranks of one copy of the model; this is a collective of them.

        Each rank contributes its own values or, with `ends_round`, the totals of its peers.
        """
        if not self._is_divided:
            return
        totals = []
        terms = []
        for metric in written:
            total = total_of(metric)
            if total is not None:
                source = total if ends_round else first_copy(metric)
                totals.append(total)
                terms.append(tf.cast(source.read_value(), tf.float64))
        if not totals:
            return
        for total, value in zip(totals, self._group["model"].all_reduce_fused(terms), strict=True):
            total.assign(tf.cast(value, total.dtype))


def is_tied(variable: tf.Variable) -> bool:
    """Returns whether the stages of several ranks train a variable."""
    return bool(len(StageInfo(unwrap(variable)).stage_ranks) > 1 and unwrap(variable).trainable)


def tied_subgroup_name(variable: tf.Variable, *, in_one_model: bool) -> str:
    """Names the subgroup that holds a tied weight, in one copy of the model or in all of them."""
    scope = "one model" if in_one_model else "all models"
    return f"stages {StageInfo(variable).stage_ranks} of {scope}"
