"""Distributed variables, of which each replica has a copy."""

from collections.abc import Callable, Sequence

import tensorflow as tf
from tensorflow.python.distribute import values, values_util

from tfdist._compat.variable_info import VariableInfo
from tfdist.errors import UsageError
from tfdist.graph.traversal import depends_on_samples, upstream_ops
from tfdist.integration.outside.primary import is_outside_step, mirror, uses_primary_only
from tfdist.state.placement import Owned, Placement, REPLICATED
from tfdist.step.global_batch.tracing import is_tracing_globally
from tfdist.step.step import Step
from tfdist.xla.scopes import is_compiled_for_gpus


class _Replicated:
    """Adds what an ordinary variable has, and TensorFlow's distributed variables lack.

    The `tfdist_` attributes have class defaults. TensorFlow would look up a missing attribute in a
    replica's copy of the variable, which takes 0.1 ms.
    """

    tfdist_placement: Placement = REPLICATED
    tfdist_total: tf.Variable | None = None

    def __int__(self: tf.Variable) -> int:
        return int(self.numpy())

    def __float__(self: tf.Variable) -> float:
        return float(self.numpy())

    def __tf_tracing_type__(self, context: object) -> tf.types.experimental.TraceType:
        # A trace captures a distributed variable that is passed to it, yet TensorFlow would reuse
        # that trace for any other variable of the same shape.
        trace_type = values.DistributedVariableTraceType(self)
        trace_type.components += (id(self),)
        return trace_type

    @property
    def primary_copy(self: tf.Variable) -> tf.Variable:
        """The ordinary variable that stands for this one outside of steps."""
        return self.values[0] if self.tfdist_total is None else self.tfdist_total

    @property
    def handle(self: tf.Variable) -> tf.Tensor:
        """The handle of the calling replica's copy; outside of steps, that of the first."""
        if is_outside_step(self._distribute_strategy):
            return self.values[0].handle
        return values.DistributedVariable.handle.fget(self)

    def refresh_primary(self) -> None:
        """Updates `primary_copy` to the variable's value.

        This does nothing for a mirrored variable, whose copies all hold that value.
        """

    def mirror_primary(self: tf.Variable) -> None:
        """Updates this rank's other copies after the primary one was written."""
        primary, *others = self.values
        for copy in others:
            value = primary.read_value()
            with tf.device(copy.device):
                copy.assign(value)


class OnReadVariable(_Replicated, values.SyncOnReadVariable):
    """A sync-on-read variable: metric state, or Keras 2's moving statistics.

    Each replica writes its own copy.

    Reading it outside of a replica needs no collective, so any rank may do so at any time: a sum
    comes from `tfdist_total`, a mean from the first copy, and every step updates both.
    """

    def _update_replica(
        self, update_fn: Callable[..., object], value: tf.Tensor, **kwargs: object
    ) -> object:
        step = self._distribute_strategy.extended.runner.context.step
        copy = self._get_on_device_or_primary()
        if step is None or is_tracing_globally():
            return update_fn(copy, value, **kwargs)
        is_mean = self._aggregation == tf.VariableAggregation.MEAN and self.dtype.is_floating
        if self._aggregation == tf.VariableAggregation.SUM or is_mean:
            step.written.setdefault(id(self), self)
        return _update_unless_empty(step, copy, update_fn, value, **kwargs)

    def refresh_primary(self) -> None:
        if not self._distribute_strategy.extended.group.active_world.has_peers:
            self.assign(self._get_cross_replica())

    def mirror_primary(self) -> None:
        if self._aggregation == tf.VariableAggregation.SUM:
            self.distribute_total(self.primary_copy.read_value())
        else:
            super().mirror_primary()

    def _use_primary(self) -> tf.Variable:
        """Returns the primary copy, for use in an XLA function.

        The copy is refreshed before that function runs, and mirrored to the other copies after.
        """
        mirror([self])
        return self.primary_copy

    def _get_cross_replica(self) -> tf.Tensor:
        if uses_primary_only(self._distribute_strategy):
            return self._use_primary().read_value()
        has_peers = self._distribute_strategy.extended.group.active_world.has_peers
        if has_peers and self._aggregation == tf.VariableAggregation.SUM:
            return tf.identity(self.tfdist_total)
        if has_peers and self._aggregation == tf.VariableAggregation.MEAN:
            return tf.identity(self.values[0])
        step = self._distribute_strategy.extended.runner.context.step
        if step is not None and id(self) in step.totals.keys() - step.written.keys():
            if step.totals[id(self)].graph is tf.compat.v1.get_default_graph():
                return step.totals[id(self)]
        if self._aggregation == tf.VariableAggregation.SUM:
            # TensorFlow would copy each replica's value to the host.
            with tf.device(self.values[0].device):
                return tf.add_n([copy.read_value() for copy in self.values])
        return super()._get_cross_replica()

    def assign(
        self,
        value: tf.Tensor,
        use_locking: bool = False,
        name: str | None = None,
        read_value: bool = True,
    ) -> object:
        if uses_primary_only(self._distribute_strategy):
            return self._use_primary().assign(value, use_locking, name, read_value)
        if self._aggregation != tf.VariableAggregation.SUM or self._writes_one_copy():
            return super().assign(value, use_locking, name, read_value)
        values_util.mark_as_unsaveable()
        self.distribute_total(tf.cast(tf.convert_to_tensor(value), self.dtype))
        runner = self._distribute_strategy.extended.runner
        if runner.context.step is None:
            runner.initial_values.assignments.record_metric(self)
        return self.read_value() if read_value else tf.no_op()

    def assign_add(
        self,
        value: tf.Tensor,
        use_locking: bool = False,
        name: str | None = None,
        read_value: bool = True,
    ) -> object:
        if uses_primary_only(self._distribute_strategy):
            return self._use_primary().assign_add(value, use_locking, name, read_value)
        # Keras 2's metrics call this, also in a loop outside of replicas.
        if self._aggregation != tf.VariableAggregation.SUM or self._writes_one_copy():
            return super().assign_add(value, use_locking, name, read_value)
        total = self._get_cross_replica() + tf.cast(value, self.dtype)
        return self.assign(total, use_locking, name, read_value)

    def assign_sub(
        self,
        value: tf.Tensor,
        use_locking: bool = False,
        name: str | None = None,
        read_value: bool = True,
    ) -> object:
        if uses_primary_only(self._distribute_strategy):
            return self._use_primary().assign_sub(value, use_locking, name, read_value)
        if self._aggregation != tf.VariableAggregation.SUM or self._writes_one_copy():
            return super().assign_sub(value, use_locking, name, read_value)
        return self.assign_add(-tf.cast(value, self.dtype), use_locking, name, read_value)

    def distribute_total(self, total: tf.Tensor) -> None:
        """Makes the copies of all ranks sum to a value.

        TensorFlow would divide it among them, which rounds integers.
        """
        step = self._distribute_strategy.extended.runner.context.step
        if step is not None:
            step.totals.pop(id(self), None)
        is_chief = self._distribute_strategy.extended.group.rank == 0
        for index, copy in enumerate(self.values):
            copy.assign(
                total if is_chief and index == 0 else tf.zeros_like(total), read_value=False
            )
        if self.tfdist_total is not None:
            self.tfdist_total.assign(total, read_value=False)

    def _gather_saveables_for_checkpoint(self) -> dict[str, Callable[..., object]]:
        # TensorFlow would divide a restored sum among the copies too.
        own_name = self.name.partition(":")[0]
        return {
            key: lambda name=own_name: _OnReadSaveable(self, name)
            for key in super()._gather_saveables_for_checkpoint()
        }

    def _writes_one_copy(self) -> bool:
        if values_util.is_saving_non_distributed():  # An exported function has no other.
            return True
        context = tf.distribute.get_replica_context()
        return values_util.in_replica_update_context() or (
            context is not None and context.strategy is self._distribute_strategy
        )


class _OnReadSaveable(values._SyncOnReadSaveable):
    def restore(self, restored_tensors: list[tf.Tensor], restored_shapes: object) -> object:
        if self._sync_on_read_variable.aggregation != tf.VariableAggregation.SUM:
            return super().restore(restored_tensors, restored_shapes)
        return self._sync_on_read_variable.distribute_total(restored_tensors[0])


class MirroredVariable(_Replicated, values.MirroredVariable):
    """A mirrored variable; what replicas write to their own copies is averaged after the step."""

    def _get(self) -> tf.Variable:
        placement = self.tfdist_placement
        if tf.executing_eagerly() and isinstance(placement, Owned) and not placement.is_whole:
            if placement.fetch is not None:
                return placement.fetch()
            raise UsageError(
                "A variable that another rank owns was read within `fit`. In a pipeline over "
                "ranks, read the weights of other stages in `on_epoch_end`. Their optimizer "
                "state, like that of `shard_optimizer`, is gathered when `fit` ends: until then "
                "save with ModelCheckpoint, or with `model.save` on all ranks.",
                variable=self.name,
            )
        return super()._get()

    def _get_on_device_or_primary(self) -> tf.Variable:
        # Under any `tf.device`, a tape must see the copy that `handle` names.
        if self.trainable and is_outside_step(self._distribute_strategy):
            return self.values[0]
        return super()._get_on_device_or_primary()

    def __getitem__(self, index: object) -> tf.Tensor:
        def assign(value: tf.Tensor, name: str | None = None) -> object:
            return self._update(lambda copy, new: copy[index].assign(new, name), value)

        sliced = super().__getitem__(index)
        if is_outside_step(self._distribute_strategy):
            sliced.assign = assign
        return sliced

    def scatter_nd_update(
        self, indices: tf.Tensor, updates: tf.Tensor, name: str | None = None
    ) -> object:
        return self.assign(tf.tensor_scatter_nd_update(self, indices, updates), name=name)

    def scatter_nd_add(
        self, indices: tf.Tensor, updates: tf.Tensor, name: str | None = None
    ) -> object:
        return self.assign(tf.tensor_scatter_nd_add(self, indices, updates), name=name)

    def scatter_nd_sub(
        self, indices: tf.Tensor, updates: tf.Tensor, name: str | None = None
    ) -> object:
        return self.assign(tf.tensor_scatter_nd_sub(self, indices, updates), name=name)

    def _update_replica(
        self, update_fn: Callable[..., object], value: tf.Tensor, **kwargs: object
    ) -> object:
        step = self._distribute_strategy.extended.runner.context.step
        if is_tracing_globally() or (VariableInfo(self).counts_steps and is_compiled_for_gpus()):
            return update_fn(self._get_on_device_or_primary(), value, **kwargs)
        if (
            step is None
            or self._aggregation != tf.VariableAggregation.NONE
            or VariableInfo(self).slot_of is not None
        ):
            return super()._update_replica(update_fn, value, **kwargs)
        if not self.dtype.is_floating:
            return super()._update_replica(update_fn, value, **kwargs)
        # In local steps a teacher follows its own student, though its weights look as if an
        # optimizer updated them.
        # A scalar that a step stores in a `tf.Variable` is trainable by default.
        in_local_step = self._distribute_strategy.extended.group.in_local_step
        may_differ = in_local_step or not self.trainable or self.shape.rank == 0
        if may_differ or (not self._distribute_strategy.pipelined and _is_random(value)):
            step.written.setdefault(id(self), self)
            # No other rank's samples make up for an empty shard.
            if in_local_step and not self.trainable:
                return _update_unless_empty(
                    step, self._get_on_device_or_primary(), update_fn, value, **kwargs
                )
        elif step.averages and depends_on_samples(value):
            step.assigned_weights.setdefault(id(self), self)
        return super()._update_replica(update_fn, value, **kwargs)


def are_weights(destinations: Sequence[object]) -> bool:
    """Returns whether all destinations are trainable weights, and so receive gradients.

    Anything else may be statistics, which must not be compressed.
    """
    return all(
        isinstance(variable, MirroredVariable) and variable.trainable for variable in destinations
    )


def _is_random(value: tf.Tensor) -> bool:
    """Returns whether a value depends on random numbers, which differ between replicas.

    In eager mode it is assumed to.
    """
    if tf.executing_eagerly():
        return True
    return any("Random" in op.type or "TruncatedNormal" in op.type for op in upstream_ops(value))


def _update_unless_empty(
    step: Step,
    copy: tf.Variable,
    update_fn: Callable[..., object],
    value: tf.Tensor,
    **kwargs: object,
) -> object:
    """Updates a replica's copy unless its shard is empty.

    The mean over no samples is NaN, and would persist.
    """
    if step.shards is None:
        return update_fn(copy, value, **kwargs)
    has_samples = step.shards[values_util.get_current_replica_id_as_int()].has_samples
    if has_samples is True:
        return update_fn(copy, value, **kwargs)
    before = copy.read_value()
    # Pipeline stages are traced without automatic control dependencies.
    with tf.control_dependencies([before]):
        updated = update_fn(copy, value, **kwargs)
    with tf.control_dependencies([getattr(updated, "op", updated)]):
        after = copy.read_value()
    # Keras 2 under mixed precision asks for the operation, not for the variable.
    return copy.assign(
        tf.where(has_samples, after, before), read_value=kwargs.get("read_value", True)
    )


OUR_CLASSES = {values.SyncOnReadVariable: OnReadVariable, values.MirroredVariable: MirroredVariable}
