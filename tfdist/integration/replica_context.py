"""The replica context: collectives that are called inside a replica."""

import threading
from collections.abc import Callable, Sequence

import tensorflow as tf
from tensorflow.python.distribute import distribute_utils, mirrored_run
from tensorflow.python.eager import record

from tfdist._compat.patches import Patch, patch
from tfdist.comm.process_group import group_of, is_ours
from tfdist.comm.tensors import check_numbers, Gradient
from tfdist.errors import UnsupportedStepError
from tfdist.step.conditions import agree_on_branches
from tfdist.step.global_batch.replica_api import (
    is_called_by_user,
    is_only_replica,
    refuse_merge_call,
)
from tfdist.step.replicas import in_replica, step_context


class ReplicaContext(mirrored_run._MirroredReplicaContext):
    """TensorFlow's replica context, with another all-reduce of several values under our strategy.

    To be differentiable, TensorFlow's `all_reduce` passes all results through one op, so each
    update seems to wait for every gradient. Grappler then drops the edges from a weight's reads to
    its update as redundant, and later removes that op: reads and updates race (TensorFlow 2.21 and
    2.22; tests/integration/test_order_of_updates.py). Here each result has its own op.

    In an eager step that has the whole batch, this context behaves as if there were only one
    replica.
    """

    @property
    def replica_id_in_sync_group(self) -> tf.Tensor:
        if is_only_replica() and is_called_by_user():
            return tf.constant(0)
        return super().replica_id_in_sync_group

    def merge_call(
        self,
        merge_fn: Callable[..., object],
        args: Sequence[object] = (),
        kwargs: dict[str, object] | None = None,
    ) -> object:
        if is_only_replica() and is_called_by_user():
            refuse_merge_call()
        return super().merge_call(merge_fn, args, kwargs)

    def _merge_call(
        self, fn: Callable[..., object], args: tuple[object, ...], kwargs: dict[str, object]
    ) -> object:
        graph = getattr(threading.current_thread(), "graph", None)
        if not is_ours(self._strategy) or graph is tf.compat.v1.get_default_graph():
            return super()._merge_call(fn, args, kwargs)
        world = group_of(self._strategy).active_world
        if world.has_other_replicas and (world.num_local > 1 or not agree_on_branches(graph)):
            raise UnsupportedStepError(
                "Replicas cannot apply gradients or communicate inside tf.while_loop or a nested "
                "tf.function, nor inside tf.cond if a process has several devices. Move the call "
                "out of it; to update in some steps only, use "
                "tfdist.optimizers.GradientAccumulation, or start one process for each device.",
                graph=getattr(tf.compat.v1.get_default_graph(), "name", None),
                devices_per_process=world.num_local,
            )
        result = tf.distribute.ReplicaContext._merge_call(self, fn, args, kwargs)
        return distribute_utils.select_replica(0, result)

    @tf.autograph.experimental.do_not_convert
    def all_gather(self, value: object, axis: int, options: object = None) -> object:
        if is_only_replica():
            return tf.nest.map_structure(tf.convert_to_tensor, value)
        value = tf.nest.map_structure(lambda tensor: _without_dummy(tensor, axis), value)
        return super().all_gather(value, axis, options)

    @tf.autograph.experimental.do_not_convert
    def all_reduce(
        self, reduce_op: tf.distribute.ReduceOp | str, value: object, options: object = None
    ) -> object:
        if is_only_replica():
            return value
        values = tf.nest.flatten(value)
        if self.num_replicas_in_sync > 1:
            for part in values:
                check_numbers(part)
        if len(values) == 1 or not is_ours(self._strategy):
            return super().all_reduce(reduce_op, value, options)
        if isinstance(reduce_op, str):
            operation = tf.distribute.ReduceOp(reduce_op.upper())
        else:
            operation = reduce_op

        def reduce(distribution: tf.distribute.Strategy, *copies: Gradient) -> list[Gradient]:
            return distribution.extended.batch_reduce_to(
                operation, [(part, part) for part in copies], options
            )

        results = super().merge_call(reduce, args=tuple(values))
        if record.could_possibly_record():
            results = [
                self._with_gradient(operation, *pair) for pair in zip(values, results, strict=True)
            ]
        return tf.nest.pack_sequence_as(value, results)

    def _with_gradient(
        self, operation: tf.distribute.ReduceOp, value: Gradient, result: Gradient
    ) -> Gradient:
        if isinstance(value, tf.IndexedSlices):
            return result

        @tf.custom_gradient
        def reduced(_: tf.Tensor) -> tuple[tf.Tensor, Callable[[tf.Tensor], object]]:
            return tf.identity(result), lambda gradient: self.all_reduce(operation, gradient)

        return reduced(value)


def _without_dummy(tensor: tf.Tensor, axis: int) -> tf.Tensor:
    """Drops a dummy sample from a replica's input to an all-gather along `axis`."""
    shard = step_context().shard if in_replica() else None
    if shard is None or not shard.may_have_dummy or not isinstance(tensor, tf.Tensor):
        return tensor
    if axis == 0:
        return shard.drop_dummy(tensor)
    order = list(range(tensor.shape.rank))
    order[0], order[axis] = order[axis], order[0]
    return tf.transpose(shard.drop_dummy(tf.transpose(tensor, order)), order)


@patch(
    "MirroredStrategy has no hook for the class of its replica context.",
    targets={"tensorflow.python.distribute.mirrored_run": ["_MirroredReplicaContext"]},
)
def patch_replica_context(patch: Patch) -> None:
    """Installs `ReplicaContext`, which changes nothing under other strategies."""
    patch.set(mirrored_run, "_MirroredReplicaContext", ReplicaContext)
