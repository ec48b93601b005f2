"""The owner of the training step: compute, exchange, update, publish, commit."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Literal, NamedTuple, TypeAlias, TypeVar

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import current_call, mentions_replicas
from tfdist._compat.keras_version import keras
from tfdist._compat.user_code import has_custom_step, has_user_code
from tfdist._compat.variables import training_variables_of
from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.process_group import group_of, is_ours, ProcessGroup
from tfdist.comm.reducers.packing import join, split
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.tensors import Copies, Gradient
from tfdist.compatibility import Features
from tfdist.data.batches import is_nonempty, static_count
from tfdist.data.dummy_samples import DummySamples
from tfdist.data.tracker import InputTracker
from tfdist.state.compression_state import CompressionState
from tfdist.state.initial_values import InitialValues
from tfdist.state.placement import placement_of
from tfdist.state.store import StateStore
from tfdist.step.analysis.replica import StepReplica
from tfdist.step.analysis.replica_count_reads import ReplicaCountReads
from tfdist.step.analysis.tracing import Batch, corrected, label_samples, run_analyzed
from tfdist.step.batch_division import count_shards, of_replicas, shard_batch
from tfdist.step.compiled import run_with_xla
from tfdist.step.components import Component, Pairs, Recovery, StageExchange, SyncPolicy, Updater
from tfdist.step.context import StepContext
from tfdist.step.data_parallel import DataParallelGroup
from tfdist.step.empty_shards import fill_empty_shards, may_need_dummies, without_dummy_outputs
from tfdist.step.noise_scale import NoiseScaleMeter
from tfdist.step.outputs import mean_outputs, pending_metrics, publish_variables, store_metrics
from tfdist.step.step import Step
from tfdist.step.weights import Weights
from tfdist.xla.compiler import Jit
from tfdist.xla.scopes import outside_xla

_Result = TypeVar("_Result")
Keywords: TypeAlias = dict[str, object] | None
Replicas: TypeAlias = Callable[[Callable[..., object], Batch, Keywords], object]
"""Calls a function on each of this rank's replicas."""


class StepOptions(NamedTuple):
    """The arguments of the strategy that change how a step is run."""

    loss_reduction: Literal["auto", "mean", "sum"] = "auto"
    checks_input: bool = True
    is_pipeline: bool = False


class StepRunner:
    """Runs each step, and starts every reduction of gradients.

    ```
    phase      method       supplied by
    compute    `run`        `weights`    the model's step, on each replica's shard of the batch
    exchange   `exchange`   `sync`       called from the optimizer, so a custom step may enter it several times
    update     `update`     `updater`    the optimizer's own step, on what this rank owns
    publish    `run`        `updater`    new weights; then metrics and statistics
    commit     `commit`     `recovery`   around the whole step: it updates first and is undone if a rank was lost,
                                         which saves a round trip
    ```

    Attributes:
        group: The process group.
        data_parallel: The ranks among which `sync` acts.
        context: The step that runs, and each replica's share of its batch.
        inputs: The dataset that is read.
        dummies: Supplies a sample to replicas that have none.
        state: The state store.
        noise_scale_meter: Measures reduced gradients while it is set.
    """

    def __init__(self, group: ProcessGroup, options: StepOptions | None = None) -> None:
        self.group = group
        self.options = options or StepOptions()
        self.context = StepContext(group)
        self.inputs = InputTracker(group)
        self.state = StateStore(group)
        self.initial_values = InitialValues(group)
        self.replica_count_reads = ReplicaCountReads()
        self.dummies = DummySamples(group)
        self.compression_state = CompressionState(group)
        self.state.register("compression", self.compression_state)
        self.recovery = Recovery()
        self.sync = SyncPolicy()
        self.weights = Weights()
        self.updater = Updater()
        self.noise_scale_meter: NoiseScaleMeter | None = None
        self.stage: StageExchange | None = None
        self.data_parallel = DataParallelGroup(group)

    @property
    def components(self) -> Sequence[Component]:
        """In the order in which they are told of a Keras method."""
        return self.recovery, self.sync, self.weights, self.updater

    @property
    def features(self) -> Features:
        """What the components are in the table of `tfdist.compatibility`."""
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
    ) -> tuple[object, dict[str, tf.Tensor]]:
        """Traces or runs one step.

        Returns what the replicas return, and the global means of the numbers among that.
        """
        call = current_call()
        group = self.group
        # A pipeline's step is ours.
        model = None if call is None or self.options.is_pipeline else call.model
        # A custom `train_step` is written for one process, where a loss is the mean over its
        # samples.
        is_custom = model is not None and has_custom_step(model)
        step = self.context.step = Step(
            fn, averages=is_custom and self.options.loss_reduction != "sum"
        )
        group.has_constants |= group.active_world.is_elastic and mentions_replicas(call)

        def phases(
            function: Callable[..., object], shards: Batch
        ) -> tuple[object, dict[str, tf.Tensor]]:
            count_shards(step, (shards, kwargs), group, self.sync)  # the step's barrier
            if needs_dummies:
                shards = fill_empty_shards(step, shards, group, self.dummies)
                function = without_dummy_outputs(function, step, self.context)
            arguments = of_replicas((shards, kwargs), group)
            step.static_counts = list(map(static_count, arguments))
            if not step.is_analyzed and not tf.executing_eagerly():
                # For lookups.
                label_samples(
                    [value for value in tf.nest.flatten(arguments) if tf.is_symbolic_tensor(value)]
                )
            # compute; the optimizer calls `exchange` and `update`.
            outputs = replicas(function, shards, kwargs)
            publish_variables(step, self.context, self.all_reduce)
            return outputs, mean_outputs(
                outputs, self.context, self.all_reduce
            ) if is_custom and not step.is_prediction else {}

        def run_phases() -> tuple[object, dict[str, tf.Tensor]]:
            if not self.analyzes(model):
                return phases(fn, shards)
            replica = StepReplica(
                self.context, step, self.inputs, self.replica_count_reads, self.all_reduce
            )
            analyzed = functools.partial(phases, corrected(fn, step, replica))
            return run_analyzed(step, analyzed, tuple(shards), group.active_world.num_local)

        try:
            self.initial_values.broadcast_new()
            group.is_isolated = self.sync.is_local_step(call)
            if not group.is_isolated:
                self.sync.before_synchronous_step()
            shards = shard_batch(
                batch, group, self.sync, self.inputs, checks_input=self.options.checks_input
            )
            step.are_nonempty = [is_nonempty(each) for each in of_replicas((shards, kwargs), group)]
            needs_dummies = may_need_dummies(step, shards, group)
            is_sharded = self.weights.begin_step()
            traced = (
                functools.partial(self.weights.partition, step, run_phases)
                if is_sharded
                else run_phases
            )
            compiles = jit and not tf.executing_eagerly()
            results = (
                run_with_xla(self.context, step, traced, jit, is_repeatable=not is_sharded)
                if compiles
                else traced()
            )
            if group.is_isolated:
                self.sync.record_written(list(step.written.values()))
                self.data_parallel.publish_metrics(list(step.written.values()))
            group.is_isolated = False
            self.initial_values.broadcast_new()
        finally:
            self.context.step, group.is_isolated = None, False
        return results

    def analyzes(self, model: keras.Model | None) -> bool:
        """Whether the steps of a model run under `tfdist.dataflow`."""
        is_open = model is not None and not self.options.is_pipeline
        return is_open and self.options.loss_reduction == "auto" and has_user_code(model)

    def exchange(self, pairs: Pairs, *, to_owners: bool = False) -> list[Gradient | None]:
        """Reduces the replicas' gradients to those of the global batch; called across replicas.

        Args:
            pairs: The gradients of each variable.
            to_owners: Whether each is needed only where `updater` updates its variable; other ranks
                may then get None.
        """
        # Buckets are laid out by static shapes, which TensorFlow cannot always infer, or infers
        # differently on different ranks.
        for gradient, variable in pairs:
            for copy in (
                gradient.values
                if isinstance(gradient, tf.distribute.DistributedValues)
                else (gradient,)
            ):
                if isinstance(copy, tf.Tensor):
                    copy.set_shape(variable.shape)
        if self.stage is not None:
            return self.stage.exchange([self.context.copies(gradient)[0] for gradient, _ in pairs])
        sharded = {
            index: pair for index, pair in enumerate(pairs) if placement_of(pair[1]).is_sharded
        }
        totals: dict[int, Gradient | None] = {}
        step = self.context.step
        if step is not None and pairs:
            step.first_reduced = pairs[0][1]
        for index, (gradient, variable) in (
            sharded.items() if self.noise_scale_meter is None else ()
        ):
            state = None if step is None else self._reducer_state(step).within(f"sharded {index}")
            total = self.weights.reduce_scatter(gradient, state)
            if total is not None and step is not None:
                totals[index] = total
                step.reduced.add(id(variable))
                # The next exchange has residuals of its own.
                step.num_reductions += len(totals) == len(pairs)
        to_owners = to_owners and not self.group.is_isolated  # a sync policy takes all gradients
        owned = {
            index: pair for index, pair in enumerate(pairs) if to_owners and index not in sharded
        }
        rest = {
            index: pair
            for index, pair in enumerate(pairs)
            if index not in totals and index not in owned
        }
        if rest:
            totals.update(zip(rest, self._exchange_whole(list(rest.values())), strict=True))
        if owned:
            totals.update(
                zip(owned, self.updater.reduce(list(owned.values()), self._reduce), strict=True)
            )
        return [totals[index] for index in range(len(pairs))]

    def _exchange_whole(self, pairs: Pairs) -> list[Gradient]:
        step = self.context.step
        variables = [variable for _, variable in pairs]
        if step is None:
            return self._reduce([gradient for gradient, _ in pairs])
        step.reduced = step.reduced | set(map(id, variables))
        totals = self._reduce_with_metrics(step, [gradient for gradient, _ in pairs])
        if not self.group.is_isolated:
            return totals
        return self.sync.exchange(totals, variables, None if step.is_accumulated else step.samples)

    def _reduce_with_metrics(self, step: Step, gradients: list[Gradient]) -> list[Gradient]:
        """The metrics travel with the gradients, unless those are compressed, which saves a
        collective.
        """
        variables, values = pending_metrics(step, self.context)
        if not values or self.group.compresses or not self.group.active_world.has_peers:
            return self._reduce(gradients)
        totals = self._reduce(gradients, extra=values)
        store_metrics(step, variables, totals[len(gradients) :])
        return totals[: len(gradients)]

    def _reduce(
        self,
        gradients: list[Gradient],
        owners: Sequence[int] | None = None,
        extra: Sequence[Copies] = (),
    ) -> list[Gradient]:
        local = [self.context.weighted(each) for each in gradients]
        step = self.context.step
        meter = self.noise_scale_meter
        if (
            meter is None
            or self.group.is_low_rank
            or step is None
            or step.samples is None
            or not meter.is_for(local)
        ):
            return self.all_reduce([*local, *extra], owners, may_compress=True)
        norms = meter.measure(local, self.context.shares())
        if self.group.compresses:  # compression would distort the norms
            totals = self.all_reduce([*local, *extra], may_compress=True)
            (sums,) = self.all_reduce([norms])
        else:
            *totals, sums = self.all_reduce([*local, *extra, norms], may_compress=True)
        meter.update(totals[: len(local)], sums, step.samples)
        return totals

    def exchange_dense(
        self, gradients: Sequence[tf.Tensor], within: Subgroup | None = None
    ) -> list[tf.Tensor]:
        """All-reduces one tensor a rank, for DGC's dense layers; or within a host, or the ranks
        that hold one pipeline stage.
        """
        if within is not None:
            # Horovod matches by name.
            number = self.context.step.num_reductions if self.context.step else 0
            joined = join(gradients)
            with outside_xla():
                total = within.all_reduce(joined, f"tfdist.subgroup.{number}")
            return split(total, gradients)
        if self.stage is not None:
            return self.stage.exchange_dense(gradients)
        return self.all_reduce([[gradient] for gradient in gradients], may_compress=True)

    def exchange_sparse(self, selected: tf.Tensor) -> tf.Tensor:
        """All-gathers the elements that each rank has selected of its gradients."""
        return (
            self.group.all_gather(selected)
            if self.stage is None
            else self.stage.exchange_sparse(selected)
        )

    def exchange_deltas(
        self, deltas: Sequence[tf.Tensor], state: ReducerState | None = None
    ) -> list[tf.Tensor]:
        """All-reduces what local steps have changed, after `round_barrier`; compressed if a state
        holds the residuals.
        """
        return self.data_parallel.all_reduce(deltas, state)

    def begin_exchange(self, packed: np.ndarray) -> Future[np.ndarray]:
        """Starts an all-reduce over all ranks that runs beside local steps, and may overwrite the
        array.
        """
        return self.group.begin_all_reduce(packed)

    def all_reduce(
        self,
        values: list[Copies],
        owners: Sequence[int] | None = None,
        *,
        may_compress: bool = False,
    ) -> list[Gradient]:
        """Sums values as they are, as part of the step whose barrier checks that all ranks do so;
        see `ProcessGroup.all_reduce`.
        """
        step = self.context.step
        state = None
        if step is not None and may_compress:
            state = self._reducer_state(step)
        if step is not None:
            step.record_reduction([copies[0] for copies in values])
        elif self.group.active_world.has_peers and tf.executing_eagerly():
            self.group.barrier(lambda: f"all-reduce {len(values)} values")
        return self.group.all_reduce(
            values, state, owners, merges_slices=step is None or step.merges_slices
        )

    def _reducer_state(self, step: Step) -> ReducerState:
        step.reducer_state = self.compression_state.current(step.first_reduced).within(
            str(step.num_reductions)
        )
        return step.reducer_state

    def rescale_residuals(self, factor: tf.Tensor) -> None:
        """Multiplies the residuals that compression holds of the last exchange, whose loss scale
        has changed.
        """
        if self.context.step is not None and self.context.step.reducer_state is not None:
            self.context.step.reducer_state.rescale(factor)

    def update(
        self, optimizer: keras.optimizers.Optimizer, pairs: Pairs, apply: Callable[[Pairs], _Result]
    ) -> _Result:
        """Has `apply` update what this rank owns, and publishes it; an optimizer that updates
        everything need not call this.
        """
        return self.updater.update(optimizer, pairs, apply)

    def commit(
        self, operation: Callable[[], None], variables: Callable[[], list[tf.Variable]]
    ) -> None:
        """Runs a collective operation on variables, which takes effect on all ranks that remain, or
        on none.
        """
        self.recovery.commit(operation, variables)

    def compare_weights(self, model: keras.Model) -> None:
        """Restores equal weights, if a callback or a step has changed them on one rank, or GPUs
        have rounded differently.
        """
        self.initial_values.compare_local_copies(training_variables_of(model))
        if self.group.active_world.size > 1 and not self.recovery.has_just_joined:
            self.initial_values.compare(model, is_thorough=True)


def runner_of(strategy: tf.distribute.Strategy) -> StepRunner:
    """The step runner of any strategy; under one that is not ours, its reductions stay in this
    process.
    """
    return strategy.extended.runner if is_ours(strategy) else StepRunner(group_of(strategy))
