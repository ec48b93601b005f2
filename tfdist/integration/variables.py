"""Variables of which each replica has a copy."""

from typing import Any

import tensorflow as tf
from tensorflow.python.distribute import values, values_util

from tfdist._compat.variables import depends_on_samples, ops_behind
from tfdist.state.placement import Owned, Placement, REPLICATED
from tfdist.step.replicas import corrector


class _Replicated:
    """What a plain variable can do and TensorFlow's distributed ones cannot: `int(optimizer.iterations)`.

    Attributes of ours are of the class: TensorFlow looks for others in one of the copies, which takes 0.1 ms.
    """

    tfdist_placement: Placement = REPLICATED
    tfdist_total: Any = None

    def __int__(self: Any) -> int:
        return int(self.numpy())

    def __float__(self: Any) -> float:
        return float(self.numpy())


class OnReadVariable(_Replicated, values.SyncOnReadVariable):
    """A metric's state, or Keras 2's moving statistics: each replica writes its own copy.

    Outside of a replica, it is read without asking the other ranks: a sum from `tfdist_total`, a mean from the first copy, both of
    which every step brings up to date. So any rank may read, print and save it when it likes.
    """

    def _update_replica(self, update_fn: Any, value: Any, **kwargs: Any) -> Any:
        step, copy = self._distribute_strategy.extended.runner.context.step, self._get_on_device_or_primary()
        if step is None:
            return update_fn(copy, value, **kwargs)
        mean = self._aggregation == tf.VariableAggregation.MEAN and self.dtype.is_floating
        if self._aggregation == tf.VariableAggregation.SUM or mean:
            step.written.setdefault(id(self), self)
        return _update_with_rows(step, copy, update_fn, value, **kwargs)

    def _get_cross_replica(self) -> Any:
        has_peers = self._distribute_strategy.extended.group.active_world.has_peers
        if has_peers and self._aggregation == tf.VariableAggregation.SUM:
            return tf.identity(self.tfdist_total)
        if has_peers and self._aggregation == tf.VariableAggregation.MEAN:
            return tf.identity(self._get_replica(0))
        return super()._get_cross_replica()

    def assign(self, value: Any, *args: Any, **kwargs: Any) -> Any:
        if self._aggregation != tf.VariableAggregation.SUM or self._is_in_replica():
            return super().assign(value, *args, **kwargs)
        value = tf.cast(tf.convert_to_tensor(value), self.dtype)
        result = super().assign(value, *args, **kwargs)
        self.distribute_total(value)
        return result

    def assign_add(self, value: Any, *args: Any, **kwargs: Any) -> Any:
        # Keras 2's metrics do so, also in a loop outside of replicas.
        if self._aggregation != tf.VariableAggregation.SUM or self._is_in_replica():
            return super().assign_add(value, *args, **kwargs)
        return self.assign(self._get_cross_replica() + tf.cast(value, self.dtype), *args, **kwargs)

    def assign_sub(self, value: tf.Tensor, *args: object, **kwargs: object) -> object:
        if self._aggregation != tf.VariableAggregation.SUM or self._is_in_replica():
            return super().assign_sub(value, *args, **kwargs)
        return self.assign_add(-tf.cast(value, self.dtype), *args, **kwargs)

    def distribute_total(self, total: Any) -> None:
        """Makes the copies of all ranks sum up to a value: TensorFlow gives each a part, of integers a rounded one."""
        holds_it = self._distribute_strategy.extended.group.rank == 0
        for index, copy in enumerate(self.values):
            copy.assign(total if holds_it and index == 0 else tf.zeros_like(total))
        if self.tfdist_total is not None:
            self.tfdist_total.assign(total)

    def _gather_saveables_for_checkpoint(self) -> Any:
        # TensorFlow would give each copy a part here too.
        return {key: lambda name=self._common_name: _Saved(self, name) for key in super()._gather_saveables_for_checkpoint()}

    def _is_in_replica(self) -> bool:
        context = tf.distribute.get_replica_context()
        return values_util.in_replica_update_context() or (context is not None and context.strategy is self._distribute_strategy)


class _Saved(values._SyncOnReadSaveable):
    """What a checkpoint holds of such a variable."""

    def restore(self, restored_tensors: Any, restored_shapes: Any) -> Any:
        if self._sync_on_read_variable.aggregation != tf.VariableAggregation.SUM:
            return super().restore(restored_tensors, restored_shapes)
        return self._sync_on_read_variable.distribute_total(restored_tensors[0])


class MirroredVariable(_Replicated, values.MirroredVariable):
    """A variable that is equal on all replicas; what replicas write to their own copies is averaged after the step."""

    def _get(self) -> Any:
        ownership = self.tfdist_placement
        if tf.executing_eagerly() and isinstance(ownership, Owned) and not ownership.is_whole:
            raise RuntimeError(
                "Another rank has these values now. In a pipeline over ranks, each has the weights of its own stages until the "
                "epoch ends: read others in `on_epoch_end`. What an optimizer keeps for them, as with `shard_optimizer`, it has "
                "until `fit` ends: save by ModelCheckpoint, or on all ranks by `model.save`. Received: "
                f"{self.name}, read within `fit`."
            )
        return super()._get()

    def _update_replica(self, update_fn: Any, value: Any, **kwargs: Any) -> Any:
        step = self._distribute_strategy.extended.runner.context.step
        if step is None or self._aggregation != tf.VariableAggregation.NONE or self.tfdist_slot_of is not None:
            return super()._update_replica(update_fn, value, **kwargs)
        current, is_local = corrector(), None
        if current is not None and current.replica.can_scale() and isinstance(value, tf.Tensor | tf.IndexedSlices):
            value, is_local = current.for_variable(self._get_on_device_or_primary(), value)
        if not self.dtype.is_floating:
            return super()._update_replica(update_fn, value, **kwargs)
        # Of ranks that step apart, a teacher follows its own student, though its weights look as if an optimizer changed them.
        # A number that a step keeps in a `tf.Variable` is trainable too, unless its writer says otherwise.
        may_differ = step.is_isolated or not self.trainable or self.shape.rank == 0
        if may_differ or (is_local is None and not self._distribute_strategy.pipelined and _is_drawn(value)):
            step.written.setdefault(id(self), self)
            if step.is_isolated and not self.trainable:  # no other rank's rows come in place of its own
                return _update_with_rows(step, self._get_on_device_or_primary(), update_fn, value, **kwargs)
        elif is_local or (is_local is None and step.averages and depends_on_samples(value)):
            step.by_hand.setdefault(id(self), self)
        return super()._update_replica(update_fn, value, **kwargs)


def _is_drawn(value: Any) -> bool:
    """Whether it is made of random numbers, as noise on a weight is: each replica draws others. Eagerly, nobody knows."""
    return tf.executing_eagerly() or any("Random" in op.type or "TruncatedNormal" in op.type for op in ops_behind(value))


def _update_with_rows(step: Any, copy: Any, update_fn: Any, value: Any, **kwargs: Any) -> Any:
    """Updates a replica's copy if the replica has rows: the mean over none is NaN, and would stay."""
    has_samples = True if step.shards is None else step.shards[values_util.get_current_replica_id_as_int()].has_samples
    if has_samples is True:
        return update_fn(copy, value, **kwargs)
    before = copy.read_value()
    # The order is said, since a pipeline's stages are traced without TensorFlow's own.
    with tf.control_dependencies([before]):
        updated = update_fn(copy, value, **kwargs)
    with tf.control_dependencies([getattr(updated, "op", updated)]):
        after = copy.read_value()
    # Keras 2 under mixed precision asks for the operation, not for the variable.
    return copy.assign(tf.where(has_samples, after, before), read_value=kwargs.get("read_value", True))


OUR_CLASSES = {values.SyncOnReadVariable: OnReadVariable, values.MirroredVariable: MirroredVariable}
