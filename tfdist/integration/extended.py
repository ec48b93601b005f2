"""Forwards the calls of `tf.distribute` to the step runner, process group and state store."""

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import tensorflow as tf
from tensorflow.python.distribute import (
    cross_device_ops,
    device_util,
    distribute_utils,
    mirrored_strategy,
    values_util,
)
from tensorflow.python.distribute.values import PerReplica
from tensorflow.python.eager import def_function

from tfdist._compat.calls import current_call
from tfdist._compat.variable_info import VariableInfo
from tfdist._compat.variables import first_copy, read_copy
from tfdist.cluster.world import World
from tfdist.comm.tensors import Gradient, mean, variable_on
from tfdist.data.caches.cache_files import creating_shards
from tfdist.data.datasets.dataset import RankDataset
from tfdist.data.datasets.per_rank import PerRankInput
from tfdist.data.randomness.iteration_count import count_iterators
from tfdist.data.routing import distribute_dataset
from tfdist.integration.fit.earlier_models import foreign_variable_error
from tfdist.integration.fit.jit_compile import requested_jit
from tfdist.integration.fit.start_progress import start_phase
from tfdist.integration.late_settings import patch_late_settings
from tfdist.integration.optimizers.apply import patch_overrides
from tfdist.integration.outside.other_strategies import patch_mixed_strategies
from tfdist.integration.outside.primary import (
    is_on_primary,
    patch_xla_functions,
    update_primary,
    uses_primary_only,
)
from tfdist.integration.outside.saved_models import patch_loaded_functions
from tfdist.integration.replica_context import patch_replica_context
from tfdist.integration.variables import are_weights, OnReadVariable, OUR_CLASSES
from tfdist.state.metric_handles import declare_metric_state
from tfdist.state.offload import storage_of
from tfdist.state.placement import is_sharded
from tfdist.step.batch_shard import BatchShard
from tfdist.step.components import Pairs
from tfdist.step.conditions import patch_cond
from tfdist.step.execution import Keywords
from tfdist.step.global_batch.initializers import evaluate_initializer
from tfdist.step.global_batch.mesh import register_copies
from tfdist.step.global_batch.replica_api import is_only_replica
from tfdist.step.global_batch.replica_count import is_read_by_user
from tfdist.step.global_batch.tracing import is_tracing_globally, without_garbage_collection
from tfdist.step.runner import StepRunner
from tfdist.step.update_order import after_previous_update
from tfdist.xla.compiler import Jit, run_compiled
from tfdist.xla.scopes import is_compiled


class HierarchicalExtended(mirrored_strategy.MirroredExtended):
    """The `StrategyExtended` whose reductions, datasets and variables span all ranks.

    Attributes:
        runner: The step runner.
        group: Its process group.
        inputs: What its steps read.
        means: The scalars that the last custom step returned, as means over the global batch, by
            name.
        random_owner: Returns the owner of the replicas' seed generator: the running model, or the
            strategy.
    """

    def __init__(
        self, strategy: tf.distribute.Strategy, devices: list[str], runner: StepRunner
    ) -> None:
        self.runner = runner
        self.group = runner.group
        self.inputs = runner.inputs
        self.means: dict[str, tf.Tensor] = {}
        self.random_owner: Callable[[], object] = lambda: None
        self._traced_steps: weakref.WeakKeyDictionary[object, dict[bool, Callable[..., Any]]] = (
            weakref.WeakKeyDictionary()
        )
        # Keras reads these attributes of MultiWorkerMirroredStrategy.
        self._cluster_resolver = None
        self._task_type = "worker"
        self._task_id = self.group.rank
        super().__init__(
            strategy, devices=devices, cross_device_ops=cross_device_ops.ReductionToOneDevice()
        )
        # In a connected job TensorFlow would enter the task as a device scope, which eager code
        # completes with CPU:0.
        self._default_device = None
        patch_replica_context()
        patch_cond()
        patch_late_settings()
        patch_loaded_functions()
        patch_mixed_strategies()
        if len(devices) > 1:
            patch_xla_functions()
        count_iterators()

    @property
    def _world(self) -> World:
        return self.group.active_world

    @property
    def size_for_script(self) -> int:
        """The number of ranks that the script should see.

        On a worker that has yet to join, and outside of Keras methods and steps, that is the number
        that the running job had at the same point of the script.
        """
        if self.group.is_joining and current_call() is None and self.runner.context.step is None:
            return self.runner.recovery.earlier_size or self._world.size
        return self._world.size

    @property
    def _num_replicas_in_sync(self) -> object:
        step = self.runner.context.step
        replicas = self._world.num_replicas
        if self.group.is_joining:
            replicas = self.size_for_script * self._world.num_local
        reads = self.runner.partitioning.count_reads
        if is_only_replica():
            reads.is_read_in_step |= is_read_by_user()
            return 1
        if step is None or tf.distribute.get_replica_context() is None:
            return reads.read(replicas) if replicas > 1 and is_read_by_user() else replicas
        if step.averages:
            # This step averages over replicas, so a loss must not be divided: use a share of 1.
            return BatchShard.of_share(self._world.num_replicas, tf.ones([]))
        if step.shards is None:
            return self._world.num_replicas
        return step.shards[values_util.get_current_replica_id_as_int()]

    def _get_replica_id_in_sync_group(self, replica_id: int) -> int:
        return self.group.global_world.first_replica + replica_id

    def _get_local_replica_id(self, replica_id_in_sync_group: int) -> int:
        return replica_id_in_sync_group - self.group.global_world.first_replica

    def _in_multi_worker_mode(self) -> bool:
        return self._world.has_peers

    @property
    def should_checkpoint(self) -> bool:
        # If False, Keras 2 writes to a temporary folder and removes it.
        return self._world.rank == 0

    @property
    def should_save_summary(self) -> bool:
        return self._world.rank == 0

    def _use_merge_call(self) -> bool:
        # Without merge_call, TensorFlow would reduce over this process's devices only, and under
        # XLA by collectives of its own.
        return True

    def _experimental_distribute_dataset(
        self, dataset: tf.data.Dataset, options: object
    ) -> RankDataset:
        return distribute_dataset(dataset, self._container_strategy())

    def _distribute_datasets_from_function(
        self, dataset_fn: Callable[..., tf.data.Dataset], options: object
    ) -> RankDataset:
        context = tf.distribute.InputContext(
            self._world.size, self._world.rank, self._world.num_replicas
        )
        strategy = self._container_strategy()
        with tf.device("CPU:0"), creating_shards():
            source = PerRankInput.of_function(
                dataset_fn(context), self.group, checks=strategy.check_input != "off"
            )
            return RankDataset(source, strategy)

    def _experimental_distribute_values_from_function(
        self, value_fn: Callable[..., object]
    ) -> object:
        world = self._world
        contexts = [
            tf.distribute.experimental.ValueContext(world.first_replica + local, world.num_replicas)
            for local in range(world.num_local)
        ]
        values = [value_fn(context) for context in contexts]
        return distribute_utils.regroup(values, always_wrap=True)

    def _call_for_each_replica(
        self, fn: Callable[..., object], args: tuple[object, ...], kwargs: Keywords
    ) -> object:
        """Turns the call that `Strategy.run` makes into a step of the runner."""
        # Within a step, an optimizer calls the replicas again to branch on a common decision.
        if self.runner.context.step is not None:
            # Imported late because it subclasses Keras: see `_compat/keras_version.py`.
            from tfdist.integration.optimizers.loss_scale import check_decision

            check_decision(getattr(fn, "__self__", None))
            return super()._call_for_each_replica(fn, args, kwargs)

        owner = getattr(current_call(), "model", self._container_strategy())
        self.random_owner = weakref.ref(owner)
        if tf.executing_eagerly():
            return self._run_step(fn, args, kwargs, requested_jit())
        with start_phase("tracing the step"), without_garbage_collection():
            return self._run_step(fn, args, kwargs, requested_jit())

    def _run_step(
        self, fn: Callable[..., object], args: tuple[object, ...], kwargs: Keywords, jit: Jit
    ) -> object:
        replicas = super()._call_for_each_replica
        # A single replica has the global batch and nothing to exchange, so it skips the phases.
        if not self._world.has_other_replicas:
            step = functools.partial(replicas, fn, args, kwargs)
            # An optimizer may call the replica again.
            if jit and not tf.executing_eagerly() and not is_compiled():
                return run_compiled(
                    step, self.worker_devices, jit, self.runner.context.log_fallback
                )
            return step()

        if isinstance(fn, def_function.Function):
            outputs, self.means = self._traced_step(fn)(*args, **(kwargs or {}))
            return outputs
        if self.runner.may_partition(current_call()):
            patch_overrides()
        outputs, self.means = self.runner.run(fn, args, kwargs, replicas, jit)
        return outputs

    @tf.autograph.experimental.do_not_convert
    def run_global(
        self,
        fn: Callable[..., object],
        name: str,
        args: tuple[object, ...],
        kwargs: dict[str, object],
        jit: Jit,
    ) -> object:
        """Traces a step that is written for one process, given the global batch.

        This is a collective: every rank must call it.
        """
        self.random_owner = weakref.ref(self._container_strategy())
        if not self._world.has_other_replicas:
            return self._run_step(fn, args, kwargs, jit)

        def step(args: tuple[object, ...], kwargs: dict[str, object]) -> object:
            return fn(*args, **kwargs)

        step.__name__ = name
        patch_overrides()
        replicas = super()._call_for_each_replica
        return self.runner.run(step, (args, kwargs), None, replicas, jit, is_global=True)[0]

    def _traced_step(self, fn: def_function.Function) -> Callable[..., Any]:
        """Returns a copy of a user's `tf.function` that runs as one whole distributed step.

        The copy includes what the runner does before and after the replicas. That must be part of
        the same function, since TensorFlow traces the function only once.

        Short batches have a copy of their own, whose traces synchronize batch normalization.
        """
        copies = self._traced_steps.setdefault(fn, {})
        is_short = self.runner.batch_norm.in_short_step
        if is_short not in copies:
            function = fn.python_function
            autograph = tf.__internal__.autograph
            jit = bool(fn._jit_compile)
            run = tf.autograph.experimental.do_not_convert(self._run_step)

            def step(*args: object, **kwargs: object) -> object:
                converted = autograph.tf_convert(function, autograph.control_status_ctx())
                outputs = run(converted, args, kwargs, jit)
                # Return the means too: only the outputs of a graph can be used outside of it.
                return outputs, self.means

            clone = fn._clone(python_function=step)
            copies[is_short] = clone
            clone._jit_compile = None  # the runner compiles it, around its collectives
        return copies[is_short]

    def _batch_reduce_to(
        self, reduce_op: tf.distribute.ReduceOp, value_destination_pairs: Pairs, options: object
    ) -> list[Gradient]:
        destinations = [destination for _, destination in value_destination_pairs]
        # Keras 2's optimizers reduce their gradients here. Only the destinations tell these from
        # other values, which must stay exact.
        if are_weights(destinations):
            totals = self.runner.exchange(value_destination_pairs)
        else:
            weighted = [
                self.runner.context.weighted(value, is_gradient=False)
                for value, _ in value_destination_pairs
            ]
            totals = self.runner.all_reduce(weighted)
        if reduce_op == tf.distribute.ReduceOp.MEAN:
            totals = [mean(total, self.group.world.num_replicas) for total in totals]
        return self.group.mirror(totals, destinations)

    def _reduce_to(
        self,
        reduce_op: tf.distribute.ReduceOp,
        value: tf.Tensor,
        destinations: object,
        options: object,
    ) -> object:
        if not self._world.has_peers:
            if reduce_op == tf.distribute.ReduceOp.SUM and isinstance(value, PerReplica):
                copies = list(value.values)
                if all(map(tf.is_tensor, copies)) and self.runner.context.may_have_dummies:
                    value = PerReplica(self.runner.context.mask_dummies(copies))
            return super()._reduce_to(reduce_op, value, destinations, options)
        if isinstance(value, int | float):
            return cross_device_ops.reduce_non_distributed_value(
                reduce_op, value, destinations, self._num_replicas_in_sync
            )
        if distribute_utils.is_mirrored(value) and reduce_op == tf.distribute.ReduceOp.MEAN:
            return value
        if isinstance(value, tf.distribute.DistributedValues):
            return self._batch_reduce_to(reduce_op, [(value, destinations)], options)[0]
        # One value per rank, such as whether a dataset has another batch.
        value = tf.convert_to_tensor(value)
        if (
            value.dtype == tf.int64
            and value.shape.num_elements() == 1
            and reduce_op == tf.distribute.ReduceOp.SUM
        ):
            total = self.group.barrier(
                lambda: "ask whether there is more data", tf.reshape(value, [])
            )
            return tf.reshape(total, value.shape)

        total = self.runner.all_reduce([[value]])[0]
        if reduce_op == tf.distribute.ReduceOp.SUM:
            return total
        return mean(total, self.group.world.size)

    def _gather_to_implementation(
        self, value: tf.Tensor, destinations: object, axis: int, options: object
    ) -> object:
        local = tf.concat(self._container_strategy().experimental_local_results(value), axis)
        if self._world.has_peers and tf.executing_eagerly():
            self.group.barrier(lambda: "gather a value")
        order = [axis, *(other for other in range(local.shape.rank) if other != axis)]
        gathered = self.group.all_gather(tf.transpose(local, order))
        gathered = tf.transpose(gathered, tf.math.invert_permutation(order))
        return cross_device_ops.simple_broadcast(gathered, destinations, always_mirrored=True)

    def _update(
        self,
        var: tf.Variable,
        fn: Callable[..., object],
        args: tuple[object, ...],
        kwargs: dict[str, object],
        group: bool,
    ) -> object:
        if uses_primary_only(self._container_strategy()):
            return update_primary(var, fn, args, kwargs, group)
        if not isinstance(var, tf.distribute.DistributedValues):
            raise foreign_variable_error(var.name)
        if self.runner.context.step is None:
            with self.runner.recording_assignment(var):
                return super()._update(var, fn, args, kwargs, group)
        if not self.group.is_serial or is_sharded(var):
            return super()._update(var, fn, args, kwargs, group)
        with after_previous_update(var):
            return super()._update(var, fn, args, kwargs, group)

    def read_var(self, replica_local_var: tf.Variable) -> tf.Tensor:
        copy = first_copy(replica_local_var)
        if storage_of(copy) is copy:
            return super().read_var(replica_local_var)
        # A TensorFlow checkpoint reads all variables at once, which may not fit on a GPU.
        return read_copy(storage_of(copy))

    def colocate_vars_with(
        self, colocate_with_variable: tf.Variable
    ) -> contextlib.AbstractContextManager[None]:
        is_distributed = isinstance(colocate_with_variable, tf.distribute.DistributedValues)
        if is_on_primary() and not is_distributed:
            # An undistributed loop may train variables that predate the strategy.
            return contextlib.nullcontext()
        try:
            return super().colocate_vars_with(colocate_with_variable)
        except ValueError:
            raise foreign_variable_error(colocate_with_variable.name) from None

    def _create_variable(
        self, next_creator: Callable[..., tf.Variable], **kwargs: object
    ) -> tf.Variable:
        # `tf.function` initializes variables only after tracing. That is too late for metric state,
        # which is read below, and never happens for a global trace that is discarded.
        is_metric_state = kwargs.get("aggregation") == tf.VariableAggregation.SUM
        # An XLA function cannot initialize the copies on other devices.
        is_primary_only = uses_primary_only(self._container_strategy())
        # Several copies are initialized in a branch, which TensorFlow 2.18's XLA cannot compile.
        is_in_branch = is_compiled() and self._world.num_replicas > self._world.size
        is_early = is_metric_state or is_tracing_globally() or is_primary_only or is_in_branch
        if is_tracing_globally() and tf.is_symbolic_tensor(kwargs.get("initial_value")):
            kwargs["initial_value"] = evaluate_initializer(kwargs["initial_value"])
        can_be_early = not tf.is_symbolic_tensor(kwargs.get("initial_value"))
        with tf.init_scope() if is_early and can_be_early else contextlib.nullcontext():
            variable = super()._create_variable(next_creator, **kwargs)
        cls = OUR_CLASSES.get(type(variable))
        if cls is None:
            return variable
        # TensorFlow takes the classes from a table of its module; ours add behaviour, not state.
        variable.__class__ = cls
        register_copies(variable)
        # Optimizer state is colocated with its variable and updated from reduced gradients, so its
        # copies stay equal.
        VariableInfo(variable).slot_of = kwargs.get("colocate_with")
        self.runner.initial_values.add(variable)
        self.runner.state.track(variable)
        if cls is OnReadVariable and variable.aggregation == tf.VariableAggregation.SUM:
            is_loaded = kwargs.get("initial_value") is None
            self._initialize_summed_variable(variable, is_loaded=is_loaded)
        for component in self.runner.components:
            component.on_variable_created(variable)
        return variable

    def _initialize_summed_variable(self, variable: OnReadVariable, *, is_loaded: bool) -> None:
        """Declares a variable as metric state, and makes its copies sum to its initial value."""
        for copy in variable.values:
            declare_metric_state(copy.handle)
        with tf.init_scope(), tf.device("CPU:0"):
            if is_loaded:  # A SavedModel restores the value later.
                start = tf.zeros(variable.shape, variable.dtype)
            else:
                start = variable.values[0].read_value()
            if self._world.has_peers:
                variable.tfdist_total = variable_on(
                    self.group.device or "CPU:0", start, variable.dtype
                )
            variable.distribute_total(start)

    @contextlib.contextmanager
    def placing_on(self, device: str) -> Iterator[None]:
        """Creates variables on the device of a pipeline stage instead of the replica's device."""
        before: tuple[str, ...] = self._devices
        self._devices: tuple[str, ...] = (device_util.canonicalize(device),)
        try:
            yield
        finally:
            self._devices = before
