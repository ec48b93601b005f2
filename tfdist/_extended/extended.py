"""How a strategy makes variables, feeds replicas and sums their values.

One step, as `Strategy.run` traces it:

    1  the ranks meet, and learn the rows of the whole batch
    2  each replica runs the user's function                     losses are divided by the batch's rows, not by replicas
    3  batch_reduce_to: sum over devices, then over ranks        called by the optimizer, with all gradients at once
    4  what replicas wrote for themselves is put together        metrics: summed, statistics: averaged
"""

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import tensorflow as tf
from tensorflow.python.distribute import cross_device_ops, device_util, distribute_utils, mirrored_strategy, values_util
from tensorflow.python.eager import def_function

from tfdist._extended.all_ranks import AllRanks
from tfdist._extended.datasets.dataset import distribute_dataset, RankDataset
from tfdist._extended.datasets.iterated import count_iterators
from tfdist._extended.datasets.own_data import OwnInput
from tfdist._extended.replica_context import use_own_context
from tfdist._extended.step.analyzed import Batch, corrected, run_analyzed
from tfdist._extended.step.batch_part import BatchPart
from tfdist._extended.step.conditions import watch_conditions
from tfdist._extended.step.outputs import mean_outputs, put_together, sum_with_metrics
from tfdist._extended.step.readings import Readings, user_frame
from tfdist._extended.step.replica import StepReplica
from tfdist._extended.step.step import Step
from tfdist._extended.sums.gradients import mean
from tfdist._extended.sums.shapes import set_gradient_shapes
from tfdist._extended.variables import host_variable
from tfdist._extended.variables.new_variables import NewVariables
from tfdist._extended.variables.replicated import MirroredVariable, OnReadVariable, OUR_CLASSES
from tfdist._extended.variables.state import State
from tfdist._keras.losses.gradients import patch_optimizers
from tfdist._keras.losses.replicas import corrector
from tfdist._keras.running.calls import current_call, names_replicas, passes_whole_batch
from tfdist._keras.running.user_code import has_custom_step, has_user_code
from tfdist.checks import check_not_compiled
from tfdist.dataflow.sources import declare_metric_state
from tfdist.inputs.marks import mark_of, numbered
from tfdist.inputs.rows import count_rows, take_rows
from tfdist.ranks.world import World


class HierarchicalExtended(mirrored_strategy.MirroredExtended):
    """MirroredStrategy's extended, whose sums, data and variables reach over all ranks.

    Attributes:
        elasticity: What changes with the ranks; None where they stay.
        apart: Lets ranks step apart; None where they exchange in every step.
        sharding: Deals out variables over ranks; None where each rank updates all.
        means: What the last step of a user's own returned, as means over all rows, by name.
        drawer: Returns for whom replicas draw random numbers: the model that runs, or the strategy.
    """

    def __init__(self, strategy: Any, devices: list[str], ranks: AllRanks) -> None:
        self.ranks = ranks
        self.state, self._readings = State(), Readings()
        self.elasticity: Any = None
        self.apart: Any = None
        self.sharding: Any = None
        self.new_variables = NewVariables(ranks)
        self.means: dict[str, Any] = {}
        self.drawer: Callable[[], Any] = lambda: None
        self._whole_steps: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()
        # What Keras reads of TensorFlow's own strategy for several processes.
        self._cluster_resolver = None
        self._task_type, self._task_id = "worker", ranks.rank
        super().__init__(strategy, devices=devices, cross_device_ops=cross_device_ops.ReductionToOneDevice())
        use_own_context()
        watch_conditions()
        count_iterators()

    # Who and how many ------------------------------------------------------------------------------------------------------

    @property
    def _world(self) -> World:
        return self.ranks.now

    @property
    def _num_replicas_in_sync(self) -> Any:
        step, replicas = self.ranks.step, self._world.num_replicas
        is_in_step = step is not None and tf.distribute.get_replica_context() is not None
        if replicas > 1 and (not is_in_step or corrector() is not None) and (frame := user_frame()) is not None:
            return self._readings.read(replicas, frame, step.model if step else None)
        if step is None or not is_in_step:
            return replicas
        if step.averages:
            return BatchPart.of_share(self._world.num_replicas, tf.ones([]))  # there is nothing to divide a loss by
        return self._world.num_replicas if step.parts is None else step.parts[values_util.get_current_replica_id_as_int()]

    def _get_replica_id_in_sync_group(self, replica_id: Any) -> Any:
        return self.ranks.everyone.first_replica + replica_id

    def _get_local_replica_id(self, replica_id_in_sync_group: Any) -> Any:
        return replica_id_in_sync_group - self.ranks.everyone.first_replica

    def _in_multi_worker_mode(self) -> bool:
        return self._world.has_others

    @property
    def should_checkpoint(self) -> bool:
        # By this, Keras 2 lets all other ranks write to folders that it removes again.
        return self._world.rank == 0

    @property
    def should_save_summary(self) -> bool:
        return self._world.rank == 0

    def _use_merge_call(self) -> bool:
        # Without merge_call, TensorFlow would reduce over this process's devices only.
        return self._world.has_others or super()._use_merge_call()

    # Data ------------------------------------------------------------------------------------------------------------------

    def _experimental_distribute_dataset(self, dataset: Any, options: Any) -> Any:
        return distribute_dataset(dataset, self._container_strategy(), self.ranks)

    def _distribute_datasets_from_function(self, dataset_fn: Callable[[Any], Any], options: Any) -> Any:
        context = tf.distribute.InputContext(self._world.size, self._world.rank, self._world.num_replicas)
        with tf.device("CPU:0"):
            return RankDataset(OwnInput(dataset_fn(context), self.ranks), self._container_strategy())

    def _experimental_distribute_values_from_function(self, value_fn: Callable[[Any], Any]) -> Any:
        world, make = self._world, tf.distribute.experimental.ValueContext
        contexts = [make(world.first_replica + local, world.num_replicas) for local in range(world.num_local)]
        return distribute_utils.regroup([value_fn(each) for each in contexts], always_wrap=True)

    # A step ----------------------------------------------------------------------------------------------------------------

    def compare_weights(self, model: Any) -> None:
        """Lets all ranks go on from the same, if a callback or a step has changed something on one of them."""
        has_just_joined = self.elasticity is not None and self.elasticity.is_arriving
        if self._world.size > 1 and not has_just_joined:
            self.new_variables.compare(model, is_thorough=True)

    def _call_for_each_replica(self, fn: Any, args: Any, kwargs: Any) -> Any:
        is_inside = self.ranks.step is not None
        if not is_inside:
            self.drawer = weakref.ref(getattr(current_call(), "model", self._container_strategy()))
        if is_inside:
            # Optimizers call replicas again where these decide something together.
            from tfdist._keras.optimizers.loss_scale import check_decision  # subclasses Keras: see `_keras/version.py`

            check_decision(getattr(fn, "__self__", None))
        if is_inside or not self._world.has_other_replicas:
            return super()._call_for_each_replica(fn, args, kwargs)
        if isinstance(fn, def_function.Function):
            check_not_compiled(fn._jit_compile, self._world)
            outputs, self.means = self._whole_step(fn)(*args, **(kwargs or {}))
            return outputs
        # Who writes a `train_step` writes it for one process, where a loss is the mean of its rows.
        self.ranks.has_constants |= self._world.is_elastic and names_replicas(current_call())
        strategy, model = self._container_strategy(), getattr(current_call(), "model", None)
        is_open = model is not None and not strategy.pipelined  # a pipeline's step is ours
        is_custom = is_open and has_custom_step(model)
        step = self.ranks.step = Step(fn, averages=is_custom and strategy.loss_reduction != "sum")
        try:
            self.new_variables.broadcast_new()
            step.is_apart = self.apart is not None and self.apart.steps_apart(current_call())
            if self.apart is not None and not step.is_apart:
                self.apart.begin_steps_of_all()
            has_own = step.is_apart and self.apart.reads_own_data
            if passes_whole_batch(current_call()) or (args and (has_own or self.ranks.reads_whole_batches(current_call()))):
                args = tf.nest.map_structure(_as_tensor, args)
                if not has_own and self._container_strategy().check_input != "off":
                    self.ranks.note_read(numbered(mark_of(args), 1))
                parts, num_replicas = self.ranks.parts()
                args = distribute_utils.regroup(tuple(take_rows(args, part, num_replicas) for part in parts))

            def run(function: Callable[..., object], batch: Batch) -> tuple[object, dict[str, tf.Tensor]]:
                step.parts = self._batch_parts(step, args, kwargs)
                outputs = super(HierarchicalExtended, self)._call_for_each_replica(function, batch, kwargs)
                put_together(step, self.ranks)
                return outputs, mean_outputs(outputs, self.ranks) if is_custom and not step.is_prediction else {}

            if is_open and strategy.loss_reduction == "auto" and has_user_code(model):
                patch_optimizers()
                function = corrected(fn, step, StepReplica(self.ranks, step, self._readings))
                outputs, self.means = run_analyzed(step, functools.partial(run, function), tuple(args), self._world.num_local)
            else:
                outputs, self.means = run(fn, args)
            if step.is_apart:
                self.apart.note_written(list(step.written.values()))
            step.is_apart = False
            self.new_variables.broadcast_new()
        finally:
            self.ranks.step = None
        return outputs

    def _whole_step(self, fn: Any) -> Any:
        """A user's `tf.function`, with what comes before the replicas and after them: TensorFlow traces it but once."""
        if fn not in self._whole_steps:
            function, autograph = fn.python_function, tf.__internal__.autograph
            run = tf.autograph.experimental.do_not_convert(self._call_for_each_replica)

            def step(*args: Any, **kwargs: Any) -> Any:
                # The means are returned too, since nothing else of a graph can be used outside of it.
                return run(autograph.tf_convert(function, autograph.control_status_ctx()), args, kwargs), self.means

            self._whole_steps[fn] = fn._clone(python_function=step)
        return self._whole_steps[fn]

    def _batch_parts(self, step: Step, args: Any, kwargs: Any) -> list[BatchPart] | None:
        """What part of the global batch each local replica has; None if that is known to be the same for all."""
        counts = [count_rows(distribute_utils.select_replica(i, (args, kwargs))) for i in range(self._world.num_local)]
        known = None not in counts
        total = tf.add_n(counts) if known else tf.constant(0, tf.int64)
        if self._world.has_others:
            total = self.ranks.meet_for_step(step.describe, total)
        if self.ranks.is_apart:
            self.apart.note_rows(total if known else 1)
        step.rows, step.counts = (total, counts) if known else (None, None)
        if not self._world.has_others and known and _equal_and_static(counts):
            return None
        return [BatchPart.make(self._world.num_replicas, count, total) for count in counts] if known else None

    # Sums ------------------------------------------------------------------------------------------------------------------

    def _batch_reduce_to(self, reduce_op: Any, value_destination_pairs: Any, options: Any) -> Any:
        # Keras sums gradients to their variables. Anything else may be statistics, which no compression must touch.
        step, given = self.ranks.step, [value for value, _ in value_destination_pairs]
        places = [to for _, to in value_destination_pairs]
        if not all(isinstance(to, MirroredVariable) and to.trainable for to in places):
            totals = self.ranks.sum(given, "exact")
        else:
            set_gradient_shapes(value_destination_pairs)
            if step is not None:
                step.summed_to, step.summed = places[0], step.summed | set(map(id, places))
            totals = sum_with_metrics(given, self.ranks)
            if step is not None and step.is_apart:
                # Of gradients that were added up over steps, nobody knows the rows.
                totals = self.apart.sum_over_ranks(totals, places, None if step.is_clean else step.rows)
        if reduce_op == tf.distribute.ReduceOp.MEAN:
            totals = [mean(total, self.ranks.world.num_replicas) for total in totals]
        return [
            cross_device_ops.simple_broadcast(total, to, always_mirrored=True) for total, to in zip(totals, places, strict=True)
        ]

    def _reduce_to(self, reduce_op: Any, value: Any, destinations: Any, options: Any) -> Any:
        if not self._world.has_others:
            return super()._reduce_to(reduce_op, value, destinations, options)
        if isinstance(value, int | float):
            return cross_device_ops.reduce_non_distributed_value(reduce_op, value, destinations, self._num_replicas_in_sync)
        if distribute_utils.is_mirrored(value) and reduce_op == tf.distribute.ReduceOp.MEAN:
            return value
        if isinstance(value, tf.distribute.DistributedValues):
            return self._batch_reduce_to(reduce_op, [(value, destinations)], options)[0]
        # One value a rank, such as whether a dataset has another batch.
        value = tf.convert_to_tensor(value)
        if value.dtype == tf.int64 and value.shape.num_elements() == 1 and reduce_op == tf.distribute.ReduceOp.SUM:
            return tf.reshape(self.ranks.meet(lambda: "ask whether there is more data", tf.reshape(value, [])), value.shape)
        total = self.ranks.sum_local([[value]], "exact")[0]
        return total if reduce_op == tf.distribute.ReduceOp.SUM else mean(total, self.ranks.world.size)

    def _gather_to_implementation(self, value: Any, destinations: Any, axis: int, options: Any) -> Any:
        local = tf.concat(self._container_strategy().experimental_local_results(value), axis)
        order = [axis, *(other for other in range(local.shape.rank) if other != axis)]
        gathered = tf.transpose(self.ranks.gather_over_ranks(tf.transpose(local, order)), tf.math.invert_permutation(order))
        return cross_device_ops.simple_broadcast(gathered, destinations, always_mirrored=True)

    # Variables -------------------------------------------------------------------------------------------------------------

    def _create_variable(self, next_creator: Any, **kwargs: Any) -> Any:
        # An optimizer places each slot beside its variable; slots are updated from sums, so no replica has its own.
        slot_of = kwargs.get("colocate_with")
        variable = super()._create_variable(next_creator, **kwargs)
        cls = OUR_CLASSES.get(type(variable))
        if cls is None:
            return variable
        # TensorFlow takes the classes from a table of its module; ours add behaviour, not state.
        variable.__class__ = cls
        variable.tfdist_slot_of = slot_of
        self.new_variables.add(variable)
        self.state.add(variable)
        if cls is OnReadVariable and variable.aggregation == tf.VariableAggregation.SUM:
            for copy in variable.values:
                declare_metric_state(copy.handle)
            with tf.init_scope(), tf.device("CPU:0"):
                start = variable.values[0].read_value()
                if self._world.has_others:
                    variable.tfdist_total = host_variable(start, variable.dtype)
                variable.share_out(start)
        return variable

    @contextlib.contextmanager
    def placing_on(self, device: str) -> Iterator[None]:
        """Variables that are made in here are on a device of a stage, though this process's replica computes elsewhere."""
        before: Any = self._devices
        self._devices: Any = (device_util.canonicalize(device),)
        try:
            yield
        finally:
            self._devices = before


def _as_tensor(value: Any) -> Any:
    """Eagerly, Keras hands batches over as it was given them."""
    return tf.convert_to_tensor(value) if isinstance(value, np.ndarray) else value


def _equal_and_static(counts: list[Any]) -> bool:
    sizes = {None if size is None else int(size) for size in map(tf.get_static_value, counts)}
    return len(sizes) == 1 and None not in sizes
