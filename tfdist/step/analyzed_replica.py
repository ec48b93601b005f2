"""One replica of an analyzed step, as `tfdist.per_replica` sees it."""

from collections.abc import Sequence
from typing import Literal

import tensorflow as tf
from tensorflow.python.distribute import cross_device_ops

from tfdist import per_replica
from tfdist.data.tracker import InputTracker
from tfdist.step.context import StepContext
from tfdist.step.outputs import AllReduce
from tfdist.step.step import Step


class StepReplica:
    """Implements its `Replica` protocol; its methods are called in the replica's thread."""

    def __init__(
        self,
        context: StepContext,
        step: Step,
        inputs: InputTracker,
        reads: per_replica.ReplicaCountReads,
        all_reduce: AllReduce,
    ) -> None:
        self._context = context
        self._step = step
        self._inputs = inputs
        self._reads = reads
        self._all_reduce = all_reduce
        self.averages = step.averages
        self.warn = context.warn
        self.log = context.log_loss
        self.warn_of_slices = context.warn_of_slices

    @property
    def share(self) -> tf.Tensor:
        return self._context.batch_share()

    @property
    def index(self) -> int | tf.Tensor:
        group = self._context.group
        if group.in_local_step:
            return self._context.replica
        shard_indices, _ = group.local_shards()
        return shard_indices[self._context.replica]

    @property
    def static_count(self) -> int | None:
        return self._step.static_counts[self._context.replica]

    @property
    def replicas(self) -> int:
        return self._context.group.world.num_replicas

    @property
    def batch_size(self) -> int | None:
        return self._inputs.batch_size

    @property
    def has_static_sizes(self) -> bool:
        return self._step.has_static_sizes

    @property
    def has_read_sizes(self) -> bool:
        return self._step.has_read_sizes

    @property
    def has_branched(self) -> bool:
        return self._context.replica in self._step.branched

    @property
    def hidden_replica_count(self) -> Literal["", "program", "model"]:
        return self._reads.untracked(self._step.model)

    def mask_dummy(self, tensor: tf.Tensor, neutral: float = 0) -> tf.Tensor:
        return self._context.mask_dummy(tensor, neutral)

    def can_scale(self) -> bool:
        return self._step.reaches(("CondBranchFuncGraph", "WhileBodyFuncGraph"))

    def can_communicate(self) -> bool:
        return self._context.can_communicate() and not self.has_branched

    def all_reduce(self, tensors: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        def merged(strategy: tf.distribute.Strategy, *values: tf.Tensor) -> list[tf.Tensor]:
            totals = self._all_reduce(
                [list(strategy.experimental_local_results(value)) for value in values]
            )
            return [
                cross_device_ops.simple_broadcast(*pair, always_mirrored=True)
                for pair in zip(totals, values, strict=True)
            ]

        totals = list(tf.distribute.get_replica_context().merge_call(merged, args=tuple(tensors)))
        for total, tensor in zip(totals, tensors, strict=True):
            total.set_shape(tensor.shape)
        return totals

    def all_gather(self, tensor: tf.Tensor) -> tf.Tensor:
        def merged(strategy: tf.distribute.Strategy, value: tf.Tensor) -> tf.Tensor:
            return self._context.group.all_gather_samples(
                strategy.experimental_local_results(value)
            )

        return tf.distribute.get_replica_context().merge_call(merged, args=(tensor,))
