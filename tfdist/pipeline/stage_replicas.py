"""The data-parallel group of a pipeline stage, for a sync policy."""

from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tfdist._compat.variables import first_copy, total_of
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.tensors import host_variable
from tfdist.errors import UnsupportedError
from tfdist.pipeline.stage_ranks import is_tied, StageRanks
from tfdist.step.data_parallel import DataParallelGroup
from tfdist.step.runner import StepRunner


class StageReplicas(DataParallelGroup):
    """The ranks that have this rank's stages, one in each pipeline.

    A pipeline's ranks are consecutive.
    """

    def __init__(self, runner: StepRunner, owners: StageRanks) -> None:
        super().__init__(runner.group)
        self._runner = runner
        self._owners = owners
        runner.group.ranks_per_model = owners.along.size
        # A branch of the optimizer may still be using that of `owners`.
        self._along = runner.group.split(owners.pipelines)
        self._placeholders: dict[tuple[int, tf.DType], tf.Variable] = {}

    def within(self, groups: Sequence[Sequence[int]]) -> Sequence[Sequence[int]]:
        for ranks in self._owners.pipelines:
            if not any(set(ranks) <= set(group) for group in groups):
                message = (
                    'With scope="hosts" each host trains alone, so it must hold whole pipelines: '
                    'use scope="ranks".'
                )
                raise UnsupportedError(message, pipeline_across_hosts=ranks)
        return [
            sorted(group)[place :: self._along.size]
            for group in groups
            for place in range(self._along.size)
        ]

    def held(self, variable: tf.Variable) -> tf.Variable:
        weight = (
            variable
            if getattr(variable, "tfdist_slot_of", None) is None
            else variable.tfdist_slot_of
        )
        if self._owners.place in getattr(weight, "tfdist_places", [self._owners.place]):
            return variable
        axes, dtype = key = max(variable.shape.rank, 1), variable.dtype
        if key not in self._placeholders:
            self._placeholders[key] = host_variable(
                np.zeros([0] * axes, dtype.as_numpy_dtype), dtype
            )
        return self._placeholders[key]

    def all_reduce(
        self, tensors: Sequence[tf.Tensor], state: ReducerState | None = None
    ) -> list[tf.Tensor]:
        totals = dict(enumerate(tensors))
        reducer = self._owners.reducer
        for dtype in dict.fromkeys(each.dtype for each in tensors):
            held = {
                index: each
                for index, each in totals.items()
                if each.dtype == dtype and each.shape.num_elements()
            }
            if held and state is not None and reducer is not None:
                sums = reducer.all_reduce(
                    list(held.values()), state.within(f"weights {min(held)}-{max(held)}")
                )
            else:
                sums = self._owners.all_reduce_over_pipelines(list(held.values()))
            totals.update(zip(held, sums, strict=True))
        return list(totals.values())

    def all_gather_stacked(self, array: np.ndarray, purpose: str = "") -> np.ndarray:
        rows = (
            self._owners.peers.all_gather(tf.reshape(array, [-1]), "tfdist.stage.state")
            if array.size
            else array
        )
        return np.array(rows).reshape(self.size, *array.shape)

    def tie(self, variables: Sequence[tf.Variable], updates: list[tf.Tensor]) -> list[tf.Tensor]:
        updates = list(updates)
        for index, variable in sorted(enumerate(variables), key=lambda item: item[1].tfdist_order):
            if is_tied(variable) and self.held(variable) is variable:
                own = updates[index] * float(self._owners.place == variable.tfdist_owner)
                (updates[index],) = self._runner.exchange_dense(
                    [own], self._owners.tied_in_pipeline[variable.tfdist_places]
                )
        return updates

    def publish_metrics(self, written: Sequence[tf.Variable], *, ends_round: bool = False) -> None:
        if metrics := [(each, total) for each in written if (total := total_of(each)) is not None]:
            own = [
                tf.cast((total if ends_round else first_copy(each)).read_value(), tf.float64)
                for each, total in metrics
            ]
            for (_, total), value in zip(
                metrics, self._runner.exchange_dense(own, self._along), strict=True
            ):
                total.assign(tf.cast(value, total.dtype))
