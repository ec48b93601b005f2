"""The sync policy of `LocalSGD`: periodic averaging."""

from __future__ import annotations

import tensorflow as tf

from tfdist._compat.calls import Call
from tfdist._compat.keras_version import keras
from tfdist._compat.variables import optimizers_of
from tfdist.cluster.topology import Topology
from tfdist.comm.graph_state import distinct
from tfdist.comm.named_subgroup import NamedSubgroup
from tfdist.comm.reducers.selection import Groups
from tfdist.integration.optimizers.gradient_hook import retrace_train_step
from tfdist.step.runner import StepRunner
from tfdist.sync.local_sgd import LocalSGD
from tfdist.sync.policies.averaging import WeightAveraging
from tfdist.sync.policies.packing import pack, pack_weighted, unpack
from tfdist.xla.scopes import outside_xla


class PeriodicAveraging(WeightAveraging):
    """Ends a round after a fixed number of steps.

    With `scope="hosts"`, the ranks of a host all-reduce in every step.
    """

    _sync: LocalSGD

    def __init__(self, sync: LocalSGD, runner: StepRunner) -> None:
        super().__init__(sync, runner)
        self._host_group: NamedSubgroup | None = None
        self._device_group: NamedSubgroup | None = None
        if sync.scope == "hosts":
            self._host_group = self._group.split("host", self._by_host, "local steps")
            if self._group.has_device_subgroups and self._group.ranks_per_model == 1:
                self._device_group = self._group.split("host devices", self._by_host, "devices")
        self._is_local = self._is_traced_local = self._was_synchronous = False

    def _by_host(self, topology: Topology) -> Groups:
        return self._peers.within(topology.groups)

    @property
    def pending_steps(self) -> int | None:
        return self.steps if self._is_stepping and self._is_local else None

    def is_local_step(self, call: Call | None) -> bool:
        if not super().is_local_step(call):
            return False
        self._is_traced_local = self._is_local
        return self._is_local

    def exchange(
        self, gradients: list[tf.Tensor], variables: list[tf.Variable], samples: tf.Tensor | None
    ) -> list[tf.Tensor]:
        if self._host_group is None:
            return gradients
        if self._device_group is not None:
            share = self._share_of_host(self._host_group, samples)
            with tf.device(self._group.device):
                return unpack(
                    self._all_reduce(pack(gradients) * share, self._device_group), gradients
                )
        total = self._all_reduce(pack_weighted(gradients, samples), self._host_group)
        return unpack(total[:-1] / tf.maximum(total[-1], 1), gradients)

    def sum_over_peers(self, value: tf.Tensor) -> tf.Tensor:
        if self._host_group is None:
            return value
        return tf.reshape(self._all_reduce(tf.reshape(value, [-1]), self._host_group), value.shape)

    def repair(self) -> None:
        super().repair()
        if self._host_group is not None:
            with self.sharing_state():
                self._runner.initial_values.broadcast(self._slots())

    def admit(self, model: keras.Model) -> None:
        if not self._is_local:
            self.join(model)  # No round has created the variables that the new workers expect.

    def _all_reduce(self, flat: tf.Tensor, ranks: NamedSubgroup) -> tf.Tensor:
        if not self._runner.updater.is_partitioned:
            step = self._runner.context.step
            number = step.num_reductions if step else 0
            return ranks.all_reduce_fused([flat], number=number)[0]
        # A rank that owns no variable has no use for the sum, and would skip ahead to receiving the
        # new weights.
        total = self._group.in_order(lambda name: ranks.all_reduce(flat, name))
        return tf.reshape(total, flat.shape)

    def _share_of_host(self, ranks: NamedSubgroup, samples: tf.Tensor | None) -> tf.Tensor:
        """Returns this rank's share of its host's samples.

        The all-gather of the counts also serves as the step's barrier, because it waits for a busy
        rank without a time-out.
        """
        number = self._runner.context.step.num_reductions if self._runner.context.step else 0
        with outside_xla(), tf.device("CPU:0"), distinct(number):
            own = tf.cast(1 if samples is None else samples, tf.int64)
            # With a variable in it, Horovod's operation is not folded into a constant.
            counts = ranks.all_gather(tf.stack([own, self._counts[0]]), f"tfdist.samples.{number}")
            return tf.cast(own / tf.maximum(tf.reduce_sum(counts[::2]), 1), tf.float32)

    def begin_steps(self, model: keras.Model) -> None:
        super().begin_steps(model)
        optimizers = optimizers_of(model) if self._sync.start_step else ()
        iterations = max(
            (int(tf.convert_to_tensor(optimizer.iterations)) for optimizer in optimizers), default=0
        )
        is_local = (
            bool(model.built and model.trainable_weights) and iterations >= self._sync.start_step
        )
        if is_local != self._is_local:
            self._drain()
        self._is_local = is_local
        if self._is_local and self._was_synchronous:
            # A rank that is behind after a failure can catch up only while the state is replicated.
            self._group.barrier(lambda: "begin local steps")
        self._was_synchronous = not self._is_local
        if self._is_local and not self.steps:
            self._runner.initial_values.broadcast_new()
            self._begin_round(model)
        if not self._is_local:  # a checkpoint may have been written in the middle of a round
            self.synchronize()
            if self._has_local_slots:
                self._replicate_optimizer_state()
                self._runner.updater.release(model.optimizer)
        if self._is_local != self._is_traced_local and model.train_function is not None:
            retrace_train_step(model)
            self._runner.recovery.wrap_steps(model)

    def end_steps(self) -> None:
        super().end_steps()
        if self.steps:
            self._localize_weights()
            self._after_steps()

    def _after_steps(self) -> None:
        if self.steps >= self._sync.every_steps:
            self.synchronize()

    def _period(self, model: keras.Model) -> int:
        return self._sync.every_steps
