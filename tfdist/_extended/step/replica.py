"""One replica of an analyzed step, as `tfdist.dataflow` sees it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import tensorflow as tf
from tensorflow.python.distribute import cross_device_ops

from tfdist._extended.all_ranks import AllRanks
from tfdist._extended.datasets.chain import static_batch_size
from tfdist._extended.step.readings import Readings
from tfdist._extended.step.step import Step


class StepReplica:
    """Implements `dataflow.conversions.Replica`; its methods are called in the replica's thread."""

    def __init__(self, ranks: AllRanks, step: Step, readings: Readings) -> None:
        self._ranks, self._step, self._readings = ranks, step, readings

    @property
    def averages(self) -> bool:
        return self._step.averages

    @property
    def share(self) -> tf.Tensor:
        return self._ranks.share_of_batch()

    @property
    def is_first(self) -> tf.Tensor:
        return tf.equal(self._ranks.parts()[0][self._ranks.replica], 0)

    @property
    def replicas(self) -> int:
        return self._ranks.world.num_replicas

    @property
    def batch_size(self) -> int | None:
        return None if self._ranks.dataset is None else static_batch_size(self._ranks.dataset)

    @property
    def has_static_sizes(self) -> bool:
        return self._step.has_static_sizes

    @property
    def has_read_sizes(self) -> bool:
        return self._step.has_read_sizes

    @property
    def has_branched(self) -> bool:
        return self._ranks.replica in self._step.branched

    @property
    def hidden_replica_count(self) -> Literal["", "program", "model"]:
        return self._readings.unexplained(self._step.model)

    def can_scale(self) -> bool:
        return self._step.reaches(("CondBranchFuncGraph", "WhileBodyFuncGraph"))

    def can_communicate(self) -> bool:
        return self._ranks.can_communicate() and not self.has_branched

    def all_reduce(self, tensors: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        def merged(strategy: tf.distribute.Strategy, *values: tf.Tensor) -> list[tf.Tensor]:
            totals = self._ranks.sum_local([list(strategy.experimental_local_results(value)) for value in values], "exact")
            return [cross_device_ops.simple_broadcast(*pair, always_mirrored=True) for pair in zip(totals, values, strict=True)]

        totals = list(tf.distribute.get_replica_context().merge_call(merged, args=tuple(tensors)))
        for total, tensor in zip(totals, tensors, strict=True):
            total.set_shape(tensor.shape)
        return totals

    def all_gather(self, tensor: tf.Tensor) -> tf.Tensor:
        def merged(strategy: tf.distribute.Strategy, value: tf.Tensor) -> tf.Tensor:
            return self._ranks.gather_samples(strategy.experimental_local_results(value))

        return tf.distribute.get_replica_context().merge_call(merged, args=(tensor,))

    def warn(self, reason: str) -> None:
        self._ranks.warn(reason)

    def log(self, decision: str) -> None:
        self._ranks.log_loss(decision)
