"""How a replica sums values with the others."""

import threading
from collections.abc import Callable
from typing import Any

import tensorflow as tf
from tensorflow.python.distribute import distribute_utils, mirrored_run
from tensorflow.python.eager import record

from tfdist.comm.process_group import group_of, is_ours
from tfdist.comm.tensors import check_numbers, scale
from tfdist.dataflow.corrector import using
from tfdist.dataflow.dependence import Dependence
from tfdist.dataflow.operations import label
from tfdist.errors import UnsupportedStepError
from tfdist.step.conditions import agree_on_branches
from tfdist.step.replicas import corrector


class ReplicaContext(mirrored_run._MirroredReplicaContext):
    """TensorFlow's own, but for sums of several values, such as gradients, under our strategy.

    So that the gradient of a sum can be taken, TensorFlow's `all_reduce` joins all sums in one operation, and each weight's update
    seems to wait for every gradient. By these paths, the graph's optimizer takes edges from reads of a weight to its update for
    needless; later it removes the operation, and the order with it: weights were read before or after their update, as it happened
    (TensorFlow 2.21 and 2.22; tests/integration/test_order_of_updates.py). Here each sum has its own operation, where a tape may ask for it.
    """

    def _merge_call(self, fn: Callable[..., object], args: tuple[object, ...], kwargs: dict[str, object]) -> object:
        graph = getattr(threading.current_thread(), "graph", None)
        if not is_ours(self._strategy) or graph is tf.compat.v1.get_default_graph():
            return super()._merge_call(fn, args, kwargs)
        world = group_of(self._strategy).active_world
        is_alone = not world.has_other_replicas
        if not is_alone and (world.num_local > 1 or not agree_on_branches(graph)):
            raise UnsupportedStepError(
                "Replicas cannot apply gradients or communicate inside tf.while_loop or a nested tf.function, nor inside tf.cond "
                "if a process has several devices. Move the call out of it; to update in some steps only, use "
                "tfdist.optimizers.GradientAccumulation, or start one process for each device. Received: a collective in "
                f"{getattr(tf.compat.v1.get_default_graph(), 'name', 'another graph')!r}, with {world.num_local} device(s) "
                "in each process."
            )
        with using(None):
            return distribute_utils.select_replica(0, tf.distribute.ReplicaContext._merge_call(self, fn, args, kwargs))

    @tf.autograph.experimental.do_not_convert
    def all_gather(self, value: Any, axis: int, options: Any = None) -> Any:
        if (current := corrector()) is None:
            return super().all_gather(value, axis, options)
        share = current.replica.share if current.replica.averages else 1.0
        # TensorFlow adds up the replicas' gradients of the result, which a step that averages has yet to weight.
        given = tf.nest.map_structure(lambda each: current.exact(tf.convert_to_tensor(each)).tensor, value)
        with using(None):
            given = tf.nest.map_structure(lambda each: _scale_gradient(each, tf.math.reciprocal_no_nan(share)), given)
            whole = tf.nest.map_structure(lambda each: _scale_gradient(each, share), super().all_gather(given, axis, options))
        for each in tf.nest.flatten(whole):
            label(each, Dependence())
        return whole

    @tf.autograph.experimental.do_not_convert
    def all_reduce(self, reduce_op: Any, value: Any, options: Any = None) -> Any:
        if (current := corrector()) is None:
            return self._all_reduce(reduce_op, value, options)
        is_mean = str(getattr(reduce_op, "value", reduce_op)).upper() == "MEAN"
        given, dependences = zip(*(current.for_all_reduce(each, is_mean=is_mean) for each in tf.nest.flatten(value)), strict=True)
        with using(None):
            results = self._all_reduce(reduce_op, list(given), options)
        for result, dependence in zip(results, dependences, strict=True):
            if isinstance(result, tf.IndexedSlices):
                label(result.indices, Dependence())
            label(getattr(result, "values", result), dependence)
        return tf.nest.pack_sequence_as(value, results)

    def _all_reduce(self, reduce_op: Any, value: Any, options: Any) -> Any:
        values = tf.nest.flatten(value)
        if self.num_replicas_in_sync > 1:
            for each in values:
                check_numbers(each)
        if len(values) == 1 or not is_ours(self._strategy):
            return super().all_reduce(reduce_op, value, options)
        operation = tf.distribute.ReduceOp(reduce_op.upper()) if isinstance(reduce_op, str) else reduce_op

        def reduce(distribution: Any, *copies: Any) -> Any:
            return distribution.extended.batch_reduce_to(operation, [(each, each) for each in copies], options)

        results = self.merge_call(reduce, args=tuple(values))
        if record.could_possibly_record():
            results = [self._with_gradient(operation, *pair) for pair in zip(values, results, strict=True)]
        return tf.nest.pack_sequence_as(value, results)

    def _with_gradient(self, operation: Any, value: Any, result: Any) -> Any:
        if isinstance(value, tf.IndexedSlices):
            return result

        @tf.custom_gradient
        def reduced(value: Any) -> Any:
            del value
            return tf.identity(result), lambda gradient: self.all_reduce(operation, gradient)

        return reduced(value)


def _scale_gradient(tensor: tf.Tensor, factor: tf.Tensor | float) -> tf.Tensor:
    """The same tensor, whose gradient is multiplied by a factor."""
    if not tensor.dtype.is_floating:
        return tensor
    return tf.custom_gradient(lambda same: (tf.identity(same), lambda gradient: scale(gradient, factor)))(tensor)


def patch_replica_context() -> None:
    """Gives TensorFlow's replicas this context, which is as before under any other strategy; there is no hook for it."""
    mirrored_run._MirroredReplicaContext = ReplicaContext
