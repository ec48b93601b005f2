"""The owner of the training step: compute, exchange, update, publish, commit."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

import tensorflow as tf

from tfdist._compat.calls import Call, current_call
from tfdist._compat.keras_version import keras
from tfdist._compat.variables import training_variables_of
from tfdist.comm.process_group import group_of, is_ours, ProcessGroup
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.tensors import Copies, Gradient
from tfdist.compatibility import Features
from tfdist.data.batches import is_batched
from tfdist.data.datasets.per_rank import has_per_rank_data
from tfdist.data.elastic.local_shards import LocalShards
from tfdist.data.tracker import InputTracker
from tfdist.state.compression_state import CompressionState
from tfdist.state.initial_values import InitialValues
from tfdist.state.placement import placement_of
from tfdist.state.seeds import GlobalGenerator
from tfdist.state.store import StateStore
from tfdist.step.agreement.checker import AgreementChecker, StepComparison
from tfdist.step.agreement.outside import OutsideVariables
from tfdist.step.batch_division import shard_batch, shard_global_batch
from tfdist.step.batch_norm.choice import BatchNormChoice
from tfdist.step.compiled import run_with_xla
from tfdist.step.components import Component, Pairs, Recovery, StageExchange, SyncPolicy, Updater
from tfdist.step.context import StepContext
from tfdist.step.execution import Keywords, Replicas, StepExecution
from tfdist.step.facts import facts_of, is_training
from tfdist.step.global_batch.batch_sizes import static_sizes
from tfdist.step.global_batch.partitioning import Partitioning
from tfdist.step.global_batch.reports import describe
from tfdist.step.logs import with_global_metrics
from tfdist.step.mode import Caller, decide, Facts, Mode
from tfdist.step.model_partition import ModelPartition
from tfdist.step.noise_scale import NoiseScaleMeter
from tfdist.step.options import StepOptions
from tfdist.step.outputs import (
    pending_variables,
    StepResults,
    store_pending,
)
from tfdist.step.outside_variables import outside_variables
from tfdist.step.shard_check import ShardCheck
from tfdist.step.step import Batch, Step
from tfdist.step.weights import Weights
from tfdist.xla.compiler import Jit

_Result = TypeVar("_Result")


class StepRunner:
    """Runs the steps of a strategy, and the exchange of gradients within them.

    Each rank (process) has one runner, and one replica of the model on each of its devices. A step
    has five phases. Four components supply them; by default these do synchronous data parallelism,
    and a feature such as sharding replaces one of them.

    ```
    phase     method      component   what happens
    compute   `run`       `weights`   each replica runs the model on its shard of the batch
    exchange  `exchange`  `sync`      the gradients become those of the global batch
    update    `update`    `updater`   the optimizer steps the variables that this rank owns
    publish   `update`    `updater`   owners send their new weights to the other ranks
              `run`                   metrics and moving statistics are reduced
    commit    `commit`    `recovery`  the step is kept, or undone and repeated if a rank was lost
    ```

    `Strategy.run` calls `run`, usually just while a `tf.function` is traced. `run` calls the user's
    step, whose optimizer calls back into `exchange` and `update`: several times in a step with
    several optimizers, and never in `evaluate` or `predict`. `recovery` wraps the whole traced
    function in a commit; features call `commit` for their collectives between steps. Updating first
    and undoing after a failure saves a round trip in each step.

    A step begins with a barrier, which sums the ranks' batch sizes, and raises `RankMismatchError`
    on all ranks unless they are about to run the same step on the same global batch. The exception
    is a local step of a sync policy such as local SGD. While `group.in_local_step` is set, the
    group's collectives reach only this rank's devices, and the policy decides what is sent and
    when.

    Attributes:
        group: The process group.
        options: The strategy's arguments that concern the step.
        context: The step that runs, and each replica's share of its batch.
        batch_norm: Decides whether batch normalization uses the global batch.
        inputs: Tracks the dataset that is being read.
        agreement: Compares the floats of that dataset between ranks.
        state: What checkpoints and snapshots hold.
        initial_values: Broadcasts rank 0's values of new variables.
        global_generator: The stream of unseeded `keras.random`; None if each model has its own.
        partitioning: Traces steps on the global batch, and records how they run.
        shard_check: Refuses steps that must run on shards, and may be wrong on them.
        has_global_outputs: Whether the last step has returned the values of one process.
        has_global_metrics: Whether the last step has computed its metrics from their state over all
            ranks.
        is_called_by_keras: Whether Keras is calling `Strategy.run`. Whoever else does, such as a
            callback, has written the function for replicas.
        dummies: Supplies a sample to replicas that have none.
        compression_state: The residuals of gradient compression.
        noise_scale_meter: Measures the gradients during the exchange, while a callback sets it.
        stage: Takes over the exchange while a pipeline updates a stage that only some ranks hold.
        model_partition: Which weights this rank holds in local steps, and who else does.
    """

    def __init__(self, group: ProcessGroup, options: StepOptions | None = None) -> None:
        self.group = group
        self.options = options or StepOptions()
        self.context = StepContext(group, global_randomness=self.options.global_randomness)
        self.batch_norm = BatchNormChoice(group, self.options)
        self.inputs = InputTracker(group, self.options, self.batch_norm.observe)
        self.agreement = AgreementChecker(group)
        self.state = StateStore(group)
        self.initial_values = InitialValues(group)
        self.global_generator = None
        # A worker that joins an elastic job would start the stream from its beginning.
        if self.options.global_randomness and not group.global_world.is_elastic:
            self.global_generator = GlobalGenerator(group)
        self.partitioning = Partitioning(self.context, self.expected_facts)
        self.shard_check = ShardCheck(group)
        self.has_global_outputs = False
        self.has_global_metrics = False
        self.is_called_by_keras = False
        self.dummies = self.inputs.dummies
        self.compression_state = CompressionState(group)
        self.state.register("compression", self.compression_state)

        self.recovery = Recovery()
        self.sync = SyncPolicy()
        self.weights = Weights()
        self.updater = Updater()

        self.noise_scale_meter: NoiseScaleMeter | None = None
        self.stage: StageExchange | None = None
        self.model_partition = ModelPartition(group)

    @property
    def components(self) -> Sequence[Component]:
        """The components, in the order in which their hooks such as `on_fit_begin` are called."""
        return self.recovery, self.sync, self.weights, self.updater

    @property
    def features(self) -> Features:
        """The features in use, as the table of `tfdist.compatibility` names them."""
        return {
            feature: value
            for component in self.components
            for feature, value in component.features.items()
        }

    def run(
        self,
        fn: Callable[..., object],
        batch: Batch,
        kwargs: Keywords,
        replicas: Replicas,
        jit: Jit = False,
        *,
        is_global: bool = False,
    ) -> StepResults:
        """Traces one step, or runs it eagerly.

        This is a collective: every rank must call it.

        Args:
            fn: The step of one replica, such as `Model.train_step`.
            batch: Its positional arguments: the replicas' shards, or a global batch to divide.
            kwargs: Its keyword arguments.
            replicas: Calls a function on each of this rank's replicas.
            jit: Whether XLA compiles the step.
            is_global: Whether `fn` is a hand-written step for one process, and `batch` is global.
        """
        call = None if is_global else current_call()
        with self._running(fn, call, is_global=is_global) as step:
            # Decide.
            facts = self._facts(call, is_global=is_global)
            decision = decide(facts)
            if facts.caller is Caller.KERAS:
                self.partitioning.reporter.decided(step, decision)

            # Partition the batch, and with it the step.
            shards, sizes = self._shard(batch, is_global=is_global)
            step.syncs_batch_norm = self._syncs_batch_norm(call, facts.caller)
            step.syncs_for_short_batch = self.batch_norm.allows_for_short_batches(call)
            execution = StepExecution(
                self, step, facts, decision, fn, (shards, kwargs), replicas, sizes
            )
            run_step: Callable[[], StepResults] = execution.run
            if jit and decision.mode is Mode.DIRECT and self._can_compile_metrics(step):
                run_step = functools.partial(with_global_metrics, call, run_step)
                self.has_global_metrics = True

            # Shard the weights.
            is_sharded = self.weights.begin_step()
            if is_sharded:
                run_step = functools.partial(self.weights.partition, step, run_step)

            # Compile, and run.
            if jit and not tf.executing_eagerly():
                return run_with_xla(self.context, step, run_step, jit, is_repeatable=not is_sharded)
            return run_step()

    @contextlib.contextmanager
    def _running(
        self, fn: Callable[..., object], call: Call | None, *, is_global: bool
    ) -> Iterator[Step]:
        """Begins and ends a step. This is a collective: every rank must call it."""
        group = self.group
        step = Step(fn, call, self.options)
        self.context.step = step
        self.has_global_metrics = False
        self.has_global_outputs = False
        step.is_run_by_script = not self.is_called_by_keras and not is_global
        if call is not None and step.is_run_by_script and not step.is_custom:
            step.is_for_replicas = True
        if self.inputs.shards_may_change and self.options.loss_reduction != "auto":
            # The user's code may bake in the number of replicas: trace again when that changes.
            group.has_constants = True

        try:
            self.initial_values.broadcast_new()
            group.in_local_step = self.sync.is_local_step(call)
            step.is_asynchronous = group.in_local_step and self.sync.is_asynchronous
            if not group.in_local_step:
                self.sync.before_synchronous_step()
            step.has_global_batch = is_global
            if call is not None and self.is_called_by_keras:
                step.has_global_batch = not has_per_rank_data(call)
            self._add_comparison(step)

            yield step

            if step.comparison is not None:
                step.comparison.record_captures()
            for callback in step.on_success:
                callback()
            if group.in_local_step:
                self.sync.record_written(list(step.written.values()))
                self.model_partition.publish_metrics(list(step.written.values()))
            group.in_local_step = False
            # The step may have created variables, such as the optimizer's.
            self.initial_values.broadcast_new()
            self._record_outside_variables(step)
        finally:
            self.context.step = None
            group.in_local_step = False

    def _syncs_batch_norm(self, call: Call | None, caller: Caller) -> bool:
        if caller is Caller.DATA_PARALLEL:
            return self.batch_norm.synchronizes_data_parallel
        if call is None or caller is Caller.SCRIPT or self.group.in_local_step:
            return self.batch_norm.synchronizes(None)
        synchronizes = self.batch_norm.synchronizes(call)
        if is_training(call):
            self.batch_norm.record_trace(call, synchronizes=synchronizes)
        return synchronizes or self.batch_norm.in_short_step

    def _facts(self, call: Call | None, *, is_global: bool) -> Facts:
        if call is None:
            return Facts(self.options, Caller.DATA_PARALLEL if is_global else Caller.SCRIPT)
        return facts_of(
            call,
            self.options,
            Caller.KERAS if self.is_called_by_keras else Caller.SCRIPT,
            self.batch_norm,
            is_eager=tf.executing_eagerly(),
            is_local_step=self.group.in_local_step,
        )

    def expected_facts(self, call: Call) -> Facts:
        """Returns the `Facts` for the steps of a Keras method, before any of them is traced.

        `decide` chooses from these facts how a step runs. They assume that the job has several
        replicas, even if it has only one.
        """
        return facts_of(
            call,
            self.options,
            Caller.KERAS,
            self.batch_norm,
            is_eager=bool(call.model.run_eagerly),
            is_local_step=call.method == "fit" and self.sync.has_local_steps,
        )

    def runs_directly(self, call: Call | None) -> bool:
        """Returns whether the steps of a Keras method run unchanged on shards; True without one."""
        return call is None or decide(self.expected_facts(call)).mode is Mode.DIRECT

    def may_partition(self, call: Call | None) -> bool:
        """Returns whether a Keras method's steps are partitioned if they get a global batch."""
        if call is None:
            return False
        if is_training(call) and self.batch_norm.applies_to(call.model):
            return True  # depending on the batch
        facts = self.expected_facts(call)
        facts = dataclasses.replace(facts, is_local_step=False, has_per_rank_data=False)
        return decide(facts).mode is not Mode.DIRECT

    def explain(self, model: keras.Model) -> str:
        """Describes the steps of a model that have run, or else the training step to come."""
        if explanation := self.partitioning.reporter.explain(model):
            return explanation
        facts = dataclasses.replace(
            self.expected_facts(Call("fit", model, {})),
            has_other_replicas=self.group.global_world.has_other_replicas,
        )
        decision = decide(facts)
        line = describe(f"{type(model).__name__}.train_step", decision)
        if decision.mode is Mode.DIRECT:
            return line
        return f"{line}\n  It has not run yet: its data and its trace may change that."

    def _shard(self, batch: Batch, *, is_global: bool) -> tuple[Batch, Sequence[int] | None]:
        """Returns this rank's shards, and the global sizes if the step was given a global batch."""
        checks = self.options.checks_input
        if is_global and any(map(is_batched, tf.nest.flatten(batch))):
            shards = shard_global_batch(batch, self.group, checks_input=checks)
        else:
            shards = shard_batch(batch, self.group, self.sync, self.inputs, checks_input=checks)
        was_global = shards is not batch and bool(batch) and not isinstance(batch[0], LocalShards)
        return shards, static_sizes(batch) if was_global else None

    def _can_compile_metrics(self, step: Step) -> bool:
        """Returns whether a model's step has the totals from which its logs are computed."""
        group = self.group
        if step.model is None or self.options.pipelined:
            return False
        return group.active_world.has_peers or (bool(group.device) and not group.in_local_step)

    @property
    def compares_values(self) -> bool:
        """Whether ranks compare constants and floats; stages of a pipeline have different ones."""
        has_peers = self.group.global_world.has_peers
        return has_peers and self.options.checks_input and not self.inputs.first_stages

    def recording_assignment(
        self, variable: tf.Variable
    ) -> contextlib.AbstractContextManager[None]:
        """Returns the context of an assignment that the next step compares between the ranks."""
        if self.compares_values and tf.executing_eagerly() and not self._may_differ(variable):
            return self.initial_values.assignments.recording(variable)
        return contextlib.nullcontext()

    def _may_differ(self, variable: tf.Variable) -> bool:
        """Returns whether the sync policy lets ranks assign a variable different values now."""
        if not self.sync.has_local_steps or current_call() is None:
            return False
        if self.sync.is_asynchronous or self.sync.has_client_data:
            return True
        if variable.trainable:
            return self.sync.steps > 0  # a round has begun
        # Statistics and optimizer state are local, unlike settings such as a learning rate.
        return variable.shape.rank != 0 or not variable.dtype.is_floating

    def _add_comparison(self, step: Step) -> None:
        """Makes the step's barrier, or that of its round, compare the ranks' constants."""
        if not self.compares_values or self.sync.has_client_data:
            return
        step.comparison = StepComparison(self.agreement, step.name)
        is_local = self.group.in_local_step
        step.comparison.watch(self.initial_values.assignments, step.model, is_local=is_local)
        if is_local:
            self.group.round_comparison = step.comparison

    def _record_outside_variables(self, step: Step) -> None:
        """Has a traced step compare the variables that it uses besides those of its model."""
        if step.comparison is None or step.model is None or not tf.inside_function():
            return
        # A function that the script runs for another purpose than training may differ by rank.
        if step.is_run_by_script and not step.reduced:
            return
        graph = tf.compat.v1.get_default_graph()
        with tf.init_scope():
            step.comparison.outside = OutsideVariables(
                outside_variables(step.model, graph, self.state),
                self.initial_values.assignments,
                is_local=step.comparison is self.group.round_comparison,
            )

    def exchange(self, pairs: Pairs, *, to_owners: bool = False) -> list[Gradient | None]:
        """Reduces the replicas' gradients to those of the global batch.

        This is a collective: every rank must call it, in a cross-replica context. Gradients of
        sharded weights are reduce-scattered. The others are all-reduced, or sent to their owners.

        Args:
            pairs: For each variable, the gradients of this rank's replicas, and the variable.
            to_owners: Whether a gradient is needed only on the rank that updates its variable.
                Other ranks may then get None for it.
        """
        set_static_shapes(pairs)
        if self.stage is not None:
            return self.stage.exchange([self.context.copies(gradient)[0] for gradient, _ in pairs])

        step = self.context.step
        if step is not None and pairs:
            # This variable identifies the optimizer whose compression residuals are used.
            step.first_reduced = pairs[0][1]

        # Each gradient takes one of three routes: a reduce-scatter if its weight is sharded, a
        # reduction to its owner if the optimizer is, or else the all-reduce of `replicated`.
        totals: dict[int, Gradient | None] = {}
        # Measuring the noise scale needs unsharded gradients.
        if self.noise_scale_meter is None:
            totals.update(self._reduce_scatter_sharded(pairs))

        # In a local step, the sync policy needs all gradients.
        has_owners = to_owners and not self.group.in_local_step
        owned = {}
        replicated = {}
        for index, (gradient, variable) in enumerate(pairs):
            if has_owners and not placement_of(variable).is_sharded:
                owned[index] = (gradient, variable)
            elif index not in totals:
                replicated[index] = (gradient, variable)

        if replicated:
            sums = self._exchange_replicated(list(replicated.values()))
            totals.update(zip(replicated, sums, strict=True))
        if owned:
            owned_sums = self.updater.reduce(list(owned.values()), self._reduce)
            totals.update(zip(owned, owned_sums, strict=True))
        return [totals[index] for index in range(len(pairs))]

    def _reduce_scatter_sharded(self, pairs: Pairs) -> dict[int, Gradient]:
        """Returns, by index, the gradients that the `weights` component has reduce-scattered."""
        step = self.context.step
        totals = {}
        for index, (gradient, variable) in enumerate(pairs):
            if not placement_of(variable).is_sharded:
                continue
            state = None
            if step is not None:
                state = self._reducer_state(step).within(f"sharded {index}")
            total = self.weights.reduce_scatter(gradient, state)
            if total is not None and step is not None:
                totals[index] = total
                step.reduced.add(id(variable))

        if step is not None and totals and len(totals) == len(pairs):
            # No all-reduce will count this exchange, yet the next needs residuals of its own.
            step.num_reductions += 1
        return totals

    def _exchange_replicated(self, pairs: Pairs) -> list[Gradient]:
        step = self.context.step
        gradients = [gradient for gradient, _ in pairs]
        variables = [variable for _, variable in pairs]
        if step is None:
            return self._reduce(gradients)

        step.reduced = step.reduced | set(map(id, variables))
        totals = self._reduce_with_metrics(step, gradients)
        if not self.group.in_local_step:
            return totals
        samples = None if step.is_accumulated else step.samples
        return self.sync.exchange(totals, variables, samples)

    def _reduce_with_metrics(self, step: Step, gradients: list[Gradient]) -> list[Gradient]:
        """Sends metrics and statistics with uncompressed gradients, which saves a collective."""
        variables, values = pending_variables(step, self.context)
        if not values or self.group.compresses or not self.group.reduces_metrics:
            return self._reduce(gradients)
        totals = self._reduce(gradients, extra=values)
        store_pending(step, variables, totals[len(gradients) :])
        return totals[: len(gradients)]

    def _reduce(
        self,
        gradients: list[Gradient],
        owners: Sequence[int] | None = None,
        extra: Sequence[Copies] = (),
    ) -> list[Gradient]:
        """Sums gradients and `extra` over the replicas; only the gradients are weighted first."""
        weighted = [self.context.weighted(gradient) for gradient in gradients]
        step = self.context.step
        meter = self.noise_scale_meter
        samples = None if step is None else step.samples
        if meter is None or self.group.is_low_rank or samples is None or not meter.is_for(weighted):
            return self.all_reduce([*weighted, *extra], owners, may_compress=True)

        norms = meter.measure(weighted, self.context.shares())
        if self.group.compresses:  # compression would distort the norms
            totals = self.all_reduce([*weighted, *extra], may_compress=True)
            (summed_norms,) = self.all_reduce([norms])
        else:
            *totals, summed_norms = self.all_reduce([*weighted, *extra, norms], may_compress=True)
        meter.update(totals[: len(weighted)], summed_norms, samples)
        return totals

    def exchange_dense(self, gradients: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """All-reduces gradients that are already summed over this rank's devices, as DGC's are.

        This is a collective of the ranks that hold the current pipeline stage, or else of all.
        """
        if self.stage is not None:
            return self.stage.exchange_dense(gradients)
        return self.all_reduce([[gradient] for gradient in gradients], may_compress=True)

    def exchange_sparse(self, selected: tf.Tensor) -> tf.Tensor:
        """All-gathers the gradient elements that DGC has selected on each rank.

        This is a collective of the ranks that hold the current pipeline stage, or else of all.
        """
        if self.stage is not None:
            return self.stage.exchange_sparse(selected)
        return self.group.all_gather(selected)

    def exchange_deltas(
        self, deltas: Sequence[tf.Tensor], state: ReducerState | None = None
    ) -> list[tf.Tensor]:
        """All-reduces what local steps have changed; compressed if `state` holds the residuals.

        This is a collective: every rank must call it, after `group.round_barrier`.
        """
        return self.model_partition.all_reduce(deltas, state)

    def all_reduce(
        self,
        values: list[Copies],
        owners: Sequence[int] | None = None,
        *,
        may_compress: bool = False,
    ) -> list[Gradient]:
        """Sums values over all replicas, unweighted.

        This is a collective: every rank must call it. The step's barrier checks that they all do,
        with equal shapes: tracing has recorded these before the barrier first runs.

        Args:
            values: The copies of each value, one for each device of this rank.
            owners: The only rank that needs each sum; by default all do.
            may_compress: Whether the strategy's compression applies, within a step.
        """
        step = self.context.step
        if step is None:
            if self.group.active_world.has_peers and tf.executing_eagerly():
                self.group.barrier(lambda: f"all-reduce {len(values)} values")
            # The steps of a single replica get here too, and Adam squares each slice of a row.
            merges = self.group.active_world.has_other_replicas
            return self.group.all_reduce(values, None, owners, merges_slices=merges)

        state = None
        if may_compress:
            state = self._reducer_state(step)
        step.record_reduction([copies[0] for copies in values])
        return self.group.all_reduce(
            values,
            state,
            owners,
            merges_slices=step.merges_slices,
            has_global_batch=step.has_global_batch,
        )

    def _reducer_state(self, step: Step) -> ReducerState:
        """Returns the compression residuals of the step's next reduction."""
        of_optimizer = self.compression_state.current(step.first_reduced)
        if self.has_global_outputs or step.syncs_batch_norm:
            of_optimizer.renumber_saved(step.num_reductions)
        step.reducer_state = of_optimizer.within(str(step.num_reductions))
        return step.reducer_state

    def rescale_residuals(self, factor: tf.Tensor) -> None:
        """Multiplies the last exchange's compression residuals, when the loss scale changes."""
        step = self.context.step
        if step is not None and step.reducer_state is not None:
            step.reducer_state.rescale(factor)

    def update(
        self, optimizer: keras.optimizers.Optimizer, pairs: Pairs, apply: Callable[[Pairs], _Result]
    ) -> _Result:
        """Has `apply` update the variables that this rank owns, and sends them to the others.

        This is a collective if variables have owners. An optimizer that updates every variable on
        every rank need not call it.
        """
        return self.updater.update(optimizer, pairs, apply)

    def commit(
        self, operation: Callable[[], None], variables: Callable[[], list[tf.Variable]]
    ) -> None:
        """Runs a collective operation that changes variables; every rank must call this.

        If an elastic job loses a rank meanwhile, the remaining ranks restore the variables and run
        the operation again. Any other job fails.
        """
        self.recovery.commit(operation, variables)

    def compare_weights(self, model: keras.Model) -> None:
        """Makes all replicas' weights equal to those of rank 0's first, where they differ.

        A callback may have changed them on one rank, or GPUs may have rounded differently. This is
        a collective: every rank must call it.
        """
        self.initial_values.compare_local_copies(training_variables_of(model))
        if self.group.active_world.size > 1 and not self.recovery.has_just_joined:
            self.initial_values.compare(model, is_thorough=True)
            if self.global_generator is not None:
                self.global_generator.broadcast(model.distribute_strategy)


def set_static_shapes(pairs: Pairs) -> None:
    """Gives dense gradients the static shapes of their variables, by which buckets are laid out.

    TensorFlow cannot always infer them, or infers them differently on different ranks.
    """
    for gradient, variable in pairs:
        copies = [gradient]
        if isinstance(gradient, tf.distribute.DistributedValues):
            copies = gradient.values
        for copy in copies:
            if isinstance(copy, tf.Tensor):
                copy.set_shape(variable.shape)


def runner_of(strategy: tf.distribute.Strategy) -> StepRunner:
    """Returns a strategy's runner.

    TensorFlow's own strategies get a new runner, which does not communicate with other processes.
    """
    if is_ours(strategy):
        return strategy.extended.runner
    return StepRunner(group_of(strategy))
