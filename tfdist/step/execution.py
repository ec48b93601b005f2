"""Runs one step on its shards, in the mode that `tfdist.step.mode` has decided."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import NoReturn, Protocol, TypeAlias

import tensorflow as tf

from tfdist._compat.calls import current_call
from tfdist.comm.process_group import ProcessGroup
from tfdist.comm.tensors import Copies, Gradient
from tfdist.data.batches import is_nonempty, static_count
from tfdist.data.dummy_samples import DummySamples
from tfdist.data.tracker import InputTracker
from tfdist.step.barrier_order import after_barrier
from tfdist.step.batch_division import count_shards, of_replicas
from tfdist.step.components import SyncPolicy
from tfdist.step.context import StepContext
from tfdist.step.empty_shards import fill_empty_shards, may_need_dummies, without_dummy_outputs
from tfdist.step.global_batch.attempts import Tracer
from tfdist.step.global_batch.batch_sizes import nominal_size
from tfdist.step.global_batch.initializers import reporting_lost_initializers
from tfdist.step.global_batch.partitioning import Partitioning
from tfdist.step.global_batch.tracing import without_garbage_collection
from tfdist.step.global_batch.whole_batch import as_only_replica, gather_batch
from tfdist.step.lookups import mark_samples
from tfdist.step.mode import Caller, Decision, Facts, Mode, WITHOUT_GLOBAL_BATCH
from tfdist.step.outputs import (
    mean_outputs,
    publish_variables,
    StepResults,
)
from tfdist.step.refusals import written_for_replicas
from tfdist.step.shard_check import ShardCheck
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
    shard_check: ShardCheck
    has_global_outputs: bool

    def all_reduce(self, values: list[Copies]) -> list[Gradient]: ...


class StepExecution:
    """A step with its arguments. It has one method for each mode.

    Args:
        runner: The strategy's runner.
        step: The state of the step.
        facts: What was known of the step before any trace.
        decision: The decision on these facts.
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
        self._tracer = Tracer(step, fn, local, sizes, runner.context, runner.all_reduce)

    def run(self) -> StepResults:
        """Traces the step, or runs it eagerly. This is a collective: every rank must call it."""
        match self._decision.mode:
            case Mode.DIRECT:
                return self._run_directly()
            case Mode.PARTITIONED:
                return self._run_partitioned()
            case Mode.WHOLE_BATCH:
                return self._run_on_whole_batch()

    def _run_directly(self) -> StepResults:
        runner = self._runner
        if self._decision.reason not in WITHOUT_GLOBAL_BATCH:
            return self._run_phases(self._fn)
        shard = of_replicas(self._shards[0], runner.group)[0]
        with runner.shard_check.checking(self._step, self._facts, self._decision, shard):
            if self._step.is_custom and not runner.group.active_world.splits_batches:
                return self._run_phases(as_only_replica(self._fn, None))  # a local step
            return self._run_phases(self._fn)

    @without_garbage_collection()
    def _run_partitioned(self) -> StepResults:
        runner = self._runner
        step = self._step
        with reporting_lost_initializers(step.name) as kept:
            attempt = runner.partitioning.plan(self._tracer, self._facts)
            planned = attempt.step
            if planned is not None:
                kept.append(planned.trace.graph)
        if planned is None:
            self._raise_for_failed_trace(attempt.error)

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

    def _raise_for_failed_trace(self, error: Exception | None) -> NoReturn:
        """Raises after a step could not be traced on the global batch.

        If the step fails on shards too, or is a `data_parallel` function, its own error is raised.
        Otherwise the error says that the step is written for replicas.
        """
        if error is not None and self._facts.caller is Caller.DATA_PARALLEL:
            raise error
        with self._step.override(is_for_replicas=True):
            self._run_phases(self._fn)  # only traced, in a graph that the error discards
        raise self._failure(error) from error

    def _failure(self, error: Exception | None) -> Exception:
        summary = (str(error).strip().splitlines() or [""])[0][:120]
        return written_for_replicas(
            self._step.name,
            f"fails on it ({type(error).__name__}: {summary})",
            "Use tf.shape(x)[0] in place of a constant for the per-replica batch size",
        )

    def _run_on_whole_batch(self) -> StepResults:
        partitioning = self._runner.partitioning
        step = self._step
        is_first = partitioning.is_first(step)
        constants = None
        if is_first:
            size = nominal_size(current_call())
            constants = functools.partial(partitioning.local_constants, step, self._facts, size)
            step.on_success.append(functools.partial(partitioning.reporter.eager, step.name))
        try:
            with step.override(is_whole_batch=True):
                return self._run_phases(as_only_replica(self._fn, constants))
        except tf.errors.InvalidArgumentError as error:
            if is_first and not step.reduced and partitioning.has_read_count(step):
                raise self._failure(error) from error
            raise

    def _run_phases(self, fn: Callable[..., object]) -> StepResults:
        runner = self._runner
        group = runner.group
        context = runner.context
        step = self._step
        shards = self._shards
        kwargs = self._kwargs
        count_shards(step, (shards, kwargs), group, runner.sync)  # the step's barrier
        if step.is_whole_batch:
            shards = gather_batch(step, shards, group)
            fn = without_dummy_outputs(fn, step, context)
        elif may_need_dummies(step, shards, group):
            shards = fill_empty_shards(step, shards, group, runner.dummies)
            fn = without_dummy_outputs(fn, step, context)
        arguments = of_replicas((shards, kwargs), group)
        step.static_counts = [static_count(values) for values in arguments]
        if not tf.executing_eagerly():
            mark_samples(tf.nest.flatten(arguments))

        # Compute. The optimizer calls `exchange` and `update` from in here.
        graph = tf.compat.v1.get_default_graph()
        num_earlier_ops = len(graph.get_operations())
        with after_barrier((shards, kwargs), group), runner.sync.computing(step):
            outputs = self._replicas(fn, shards, kwargs)
        # A function that the script runs for another purpose than training may differ by rank.
        is_of_one_model = step.has_global_batch or bool(step.reduced)
        if step.comparison is not None and is_of_one_model and not tf.executing_eagerly():
            step.comparison.record(graph.get_operations()[num_earlier_ops:], step.static_counts)

        publish_variables(step, context, runner.all_reduce)
        if not step.is_custom or step.is_prediction:
            return outputs, {}
        return outputs, mean_outputs(outputs, context, runner.all_reduce)
