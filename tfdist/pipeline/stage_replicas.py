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

        replicas = []
        for group in groups:
            for group_rank in range(self._along.size):
                replicas.append(sorted(group)[group_rank :: self._along.size])
        return replicas

    def held(self, variable: tf.Variable) -> tf.Variable:
        weight = getattr(variable, "tfdist_slot_of", None)
        if weight is None:
            weight = variable
        if self._owners.group_rank in getattr(weight, "tfdist_places", [self._owners.group_rank]):
            return variable
        axes = max(variable.shape.rank, 1)
        dtype = variable.dtype
        key = (axes, dtype)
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
        for dtype in dict.fromkeys(tensor.dtype for tensor in tensors):
            held = {
                index: tensor
                for index, tensor in totals.items()
                if tensor.dtype == dtype and tensor.shape.num_elements()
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
        rows = array
        if array.size:
            rows = self._owners.peers.all_gather(tf.reshape(array, [-1]), "tfdist.stage.state")
        return np.array(rows).reshape(self.size, *array.shape)

    def tie(self, variables: Sequence[tf.Variable], updates: list[tf.Tensor]) -> list[tf.Tensor]:
        updates = list(updates)
        for index, variable in sorted(enumerate(variables), key=lambda item: item[1].tfdist_order):
            if is_tied(variable) and self.held(variable) is variable:
                own = updates[index] * float(self._owners.group_rank == variable.tfdist_owner)
                (updates[index],) = self._runner.exchange_dense(
                    [own], self._owners.tied_in_pipeline[variable.tfdist_places]
                )
        return updates

    def publish_metrics(self, written: Sequence[tf.Variable], *, ends_round: bool = False) -> None:
        metrics = []
        for metric in written:
            total = total_of(metric)
            if total is not None:
                metrics.append((metric, total))

        if metrics:
            own = [
                tf.cast((total if ends_round else first_copy(metric)).read_value(), tf.float64)
                for metric, total in metrics
            ]
            for (_, total), value in zip(
                metrics, self._runner.exchange_dense(own, self._along), strict=True
            ):
                total.assign(tf.cast(value, total.dtype))
