"""Runs one step on its shards, in the mode that `tfdist.step.mode` has decided."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Protocol, TypeAlias

import tensorflow as tf

from tfdist import per_replica
from tfdist.comm.process_group import ProcessGroup
from tfdist.comm.tensors import Copies, Gradient
from tfdist.data.batches import is_nonempty, static_count
from tfdist.data.dummy_samples import DummySamples
from tfdist.data.tracker import InputTracker
from tfdist.errors import TfdistError
from tfdist.step.analyzed_replica import StepReplica
from tfdist.step.barrier_order import after_barrier
from tfdist.step.batch_division import count_shards, of_replicas
from tfdist.step.components import SyncPolicy
from tfdist.step.context import StepContext
from tfdist.step.empty_shards import fill_empty_shards, may_need_dummies, without_dummy_outputs
from tfdist.step.global_batch.attempts import Tracer
from tfdist.step.global_batch.initializers import reporting_lost_initializers
from tfdist.step.global_batch.partitioning import Partitioning
from tfdist.step.global_batch.tracing import without_garbage_collection
from tfdist.step.global_batch.whole_batch import gather_batch, snapshot_state
from tfdist.step.mode import Decision, Facts, Mode
from tfdist.step.outputs import (
    mean_outputs,
    publish_variables,
    StepResults,
)
from tfdist.step.step import Batch, Step

Keywords: TypeAlias = dict[str, object] | None
Replicas: TypeAlias = Callable[[Callable[..., object], Batch, Keywords], object]
"""Calls a function on each of this rank's replicas."""


class Runner(Protocol):
    """What a step needs of `StepRunner`, which describes these members."""

    group: ProcessGroup
    context: StepContext
    inputs: InputTracker
    sync: SyncPolicy
    dummies: DummySamples
    partitioning: Partitioning
    replica_count_reads: per_replica.ReplicaCountReads
    has_global_outputs: bool

    def all_reduce(self, values: list[Copies]) -> list[Gradient]: ...


class StepExecution:
    """A step with its arguments. It has one method for each mode.

    Args:
        runner: The strategy's runner.
        step: The state of the step.
        facts: What was known of it before any trace.
        decision: The decision on these facts, and on earlier evidence.
        fn: The step of one replica.
        arguments: The replicas' shards, and the keyword arguments.
        replicas: Calls a function on each of this rank's replicas.
        sizes: The global size of each batched argument, if the enclosing trace fixes them.
    """

    def __init__(
        self,
        runner: Runner,
        step: Step,
        facts: Facts,
        decision: Decision,
        fn: Callable[..., object],
        arguments: tuple[Batch, Keywords],
        replicas: Replicas,
        sizes: Sequence[int] | None,
    ) -> None:
        self._runner = runner
        self._step = step
        self._facts = facts
        self._decision = decision
        self._fn = fn
        self._shards, self._kwargs = arguments
        self._replicas = replicas
        local = of_replicas(arguments, runner.group)
        step.are_nonempty = [is_nonempty(values) for values in local]
        self._tracer = Tracer(
            step, fn, local, sizes, runner.context, runner.replica_count_reads, runner.all_reduce
        )
        self._needs_dummies = False

    def run(self) -> StepResults:
        """Traces the step, or runs it eagerly. This is a collective: every rank must call it."""
        match self._decision.mode:
            case Mode.DIRECT:
                return self._run_directly()
            case Mode.PARTITIONED:
                return self._run_partitioned()
            case Mode.WHOLE_BATCH:
                return self._run_on_whole_batch()
            case Mode.PER_REPLICA:
                partitioning = self._runner.partitioning
                with reporting_lost_initializers(self._step.name):
                    partitioning.check_shards(self._tracer, self._facts, self._decision)
                return self._run_per_replica()

    def _run_directly(self) -> StepResults:
        self._needs_dummies = may_need_dummies(
            self._step, self._shards, self._runner.group, is_analyzed=False
        )
        return self._run_phases(self._fn, self._shards)

    @without_garbage_collection()
    def _run_partitioned(self) -> StepResults:
        """Divides the step's graph, unless its trace shows that it is written for replicas."""
        runner = self._runner
        step = self._step
        with reporting_lost_initializers(step.name) as kept:
            planned = runner.partitioning.plan(self._tracer, self._facts)
            if planned is not None:
                kept.append(planned.trace.graph)
        if planned is None:
            return self._run_per_replica()

        if step.comparison is not None:
            step.comparison.record(planned.trace.graph.get_operations())
        step.averages = False  # the replicas' gradients are terms of a sum
        runner.has_global_outputs = True
        # Such a step never sees a replica's own part. Keras's methods reset metrics on all ranks,
        # so their steps are spared the writes; in an elastic job another rank may become rank 0.
        step.moves_metrics_to_chief = not step.is_keras_step and not (
            runner.group.in_local_step or runner.inputs.shards_may_change
        )
        arguments = (self._shards, self._kwargs)
        count_shards(step, arguments, runner.group, runner.sync)  # the step's barrier
        with after_barrier(arguments, runner.group):
            return planned.run()

    def _run_on_whole_batch(self) -> StepResults:
        """Runs an eager step on all samples, unless it turns out to be written for replicas."""
        partitioning = self._runner.partitioning
        step = self._step
        if partitioning.decide_eagerly(step, self._facts).mode is Mode.PER_REPLICA:
            return self._run_per_replica()

        is_stated = self._facts.options.partition_steps == "always"
        is_final = is_stated or partitioning.earlier_evidence(step) is not None
        restore = None if is_final else snapshot_state(step.model)
        try:
            with step.override(is_whole_batch=True):
                return self._run_phases(self._fn, self._shards)
        except Exception as error:
            # A constant for the per-replica batch size fails in the first forward pass.
            if restore is None or step.reduced or isinstance(error, TfdistError):
                raise
            restore()
        step.restart()
        partitioning.fall_back(step, self._facts)
        return self._run_per_replica()

    def _run_per_replica(self) -> StepResults:
        runner = self._runner
        step = self._step
        self._needs_dummies = may_need_dummies(step, self._shards, runner.group, is_analyzed=True)
        replica = StepReplica(
            runner.context, step, runner.inputs, runner.replica_count_reads, runner.all_reduce
        )
        run = functools.partial(self._run_phases, per_replica.corrected(self._fn, step, replica))
        num_local = runner.group.active_world.num_local
        return per_replica.run_analyzed(step, run, tuple(self._shards), num_local)

    def _run_phases(self, fn: Callable[..., object], shards: Batch) -> StepResults:
        runner = self._runner
        group = runner.group
        context = runner.context
        step = self._step
        kwargs = self._kwargs
        count_shards(step, (shards, kwargs), group, runner.sync)  # the step's barrier
        if step.is_whole_batch:
            shards = gather_batch(step, shards, group)
            fn = without_dummy_outputs(fn, step, context)
        elif self._needs_dummies:
            shards = fill_empty_shards(step, shards, group, runner.dummies)
            fn = without_dummy_outputs(fn, step, context)
        arguments = of_replicas((shards, kwargs), group)
        step.static_counts = [static_count(values) for values in arguments]
        if not step.is_per_replica and not tf.executing_eagerly():
            # Sparse gradients are combined by whether their indices come from the samples.
            per_replica.label_samples(
                list(filter(tf.is_symbolic_tensor, tf.nest.flatten(arguments)))
            )

        # Compute. The optimizer calls `exchange` and `update` from in here.
        graph = tf.compat.v1.get_default_graph()
        num_earlier_ops = len(graph.get_operations())
        with after_barrier((shards, kwargs), group):
            outputs = self._replicas(fn, shards, kwargs)
        # A function that the script runs for another purpose than training may differ by rank.
        is_of_one_model = step.has_global_batch or bool(step.reduced)
        if step.comparison is not None and is_of_one_model and not tf.executing_eagerly():
            step.comparison.record(graph.get_operations()[num_earlier_ops:], step.static_counts)

        publish_variables(step, context, runner.all_reduce)
        if not step.is_custom or step.is_prediction:
            return outputs, {}
        return outputs, mean_outputs(outputs, context, runner.all_reduce)
