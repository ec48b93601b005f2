"""Exchanges gradients between the ranks that hold the same stage in different pipelines."""

from collections.abc import Sequence

import tensorflow as tf

from tfdist._compat.variable_info import StageInfo
from tfdist._compat.variables import unwrap
from tfdist.pipeline.stage_ranks import StageRanks
from tfdist.state.placement import placement_of
from tfdist.step.model_partition import is_tied
from tfdist.step.runner import set_static_shapes, StepRunner


class ReplicaExchange:
    """The `StageExchange` of one update of some variables, among the ranks that hold them."""

    def __init__(
        self, runner: StepRunner, owners: StageRanks, variables: Sequence[tf.Variable]
    ) -> None:
        self._runner = runner
        self._owners = owners
        self._variables = list(map(unwrap, variables))
        self.size = 1 if runner.group.in_local_step else len(owners.pipelines)
        self._reductions = 0

    def exchange(self, gradients: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Sums gradients over the replicas of a stage.

        This is a collective: every rank that holds the variables must call it. A tied weight's
        gradient is summed exactly over all its holders, so that its copies stay equal.
        """
        pairs = list(zip(gradients, self._variables, strict=True))
        set_static_shapes(pairs)
        others = {
            index: gradient
            for index, (gradient, variable) in enumerate(pairs)
            if not is_tied(variable)
        }
        sharded = [
            index
            for index in others
            if placement_of(self._variables[index]).is_sharded and not self._owners.peers.compresses
        ]
        totals = {}
        for index in sharded:
            total = self._runner.weights.reduce_scatter(others[index])
            if total is not None:
                totals[index] = total

        unsharded = {index: gradient for index, gradient in others.items() if index not in totals}
        totals.update(zip(unsharded, self.exchange_dense(list(unsharded.values())), strict=True))
        for index, variable in sorted(
            enumerate(self._variables), key=lambda item: StageInfo(item[1]).order
        ):
            if index not in others:
                with tf.control_dependencies(list(totals.values())):  # one order on all ranks
                    holders = self._owners.holders_of_tied(variable)
                    (totals[index],) = holders.all_reduce_fused([gradients[index]])
        sums = [totals[index] for index in range(len(gradients))]
        runner = self._runner
        step = self._runner.context.step
        if not (runner.group.in_local_step and sums and step):
            return sums
        exchanged = runner.sync.exchange(
            sums, self._variables, None if step.is_accumulated else step.samples
        )
        return sums if exchanged is sums else runner.model_partition.tie(self._variables, exchanged)

    def exchange_dense(self, tensors: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        peers = self._owners.peers
        step = self._runner.context.step
        if not peers.compresses or self.size == 1 or step is None or not tensors:
            return self._owners.all_reduce_over_pipelines(tensors)
        name = (
            f"weights {StageInfo(self._variables[0]).order}-{StageInfo(self._variables[-1]).order}"
        )
        step.reducer_state = self._runner.compression_state.current().within(name)
        self._reductions += 1
        return peers.all_reduce_fused(tensors, step.reducer_state.within(str(self._reductions)))

    def exchange_sparse(self, selected: tf.Tensor) -> tf.Tensor:
        if self.size == 1:
            return selected
        by_rank = self._owners.peers.all_gather_uneven(tf.reshape(selected, [-1]))
        return tf.reshape(tf.concat(by_rank, 0), [-1, *selected.shape[1:]])

    def clip(self, gradients: Sequence[tf.Tensor], norm: float) -> list[tf.Tensor]:
        pairs = zip(gradients, self._variables, strict=True)
        # Each stage that has a tied weight counts a part of it.
        squares = tf.add_n(
            [
                2
                * tf.nn.l2_loss(tf.cast(gradient, tf.float32))
                / len(StageInfo(variable).stage_ranks)
                for gradient, variable in pairs
            ]
        )
        (total,) = self._owners.along.all_reduce_fused([squares])
        return list(tf.clip_by_global_norm(list(gradients), norm, use_norm=tf.sqrt(total))[0])
