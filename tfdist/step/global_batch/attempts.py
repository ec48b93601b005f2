"""Traces a step on the global batch, with static sizes if it needs them, and collects evidence."""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist import per_replica
from tfdist._compat.calls import Call, current_call
from tfdist._compat.model_code import has_unbuilt_layers
from tfdist.errors import UsageError
from tfdist.graph.traversal import interface_of
from tfdist.spmd.plan import Plan
from tfdist.step.context import StepContext
from tfdist.step.global_batch import batch_sizes
from tfdist.step.global_batch.execution import PartitionedStep
from tfdist.step.global_batch.tracing import is_mode_stated, replica_uses, trace_globally
from tfdist.step.mode import Evidence
from tfdist.step.outputs import AllReduce
from tfdist.step.step import Step

_log = logging.getLogger(__name__)


@dataclasses.dataclass
class Attempt:
    """The outcome of one trace.

    Attributes:
        step: The planned step; None if tracing has raised `error`.
        has_read_size: Whether Python code has asked for a batch size and received None.
    """

    evidence: Evidence
    step: PartitionedStep | None = None
    error: Exception | None = None
    has_read_size: bool = False


@dataclasses.dataclass
class Tracer:
    """Traces and plans one step.

    Attributes:
        arguments: The arguments of `fn` for each local replica.
        sizes: The global size of each batched argument, if the enclosing trace fixes them.
    """

    step: Step
    fn: Callable[..., object]
    arguments: Sequence[object]
    sizes: Sequence[int] | None
    context: StepContext
    reads: per_replica.ReplicaCountReads
    all_reduce: AllReduce

    @property
    def _replicas(self) -> int:
        return self.context.group.global_world.num_replicas

    def attempt(self, sizes: Sequence[int] | None) -> Attempt:
        """Traces the step for these sizes of its batched arguments; None leaves them unknown."""
        step = self.step
        call = current_call() if step.model is not None else None
        num_products = self.reads.num_products
        try:
            with step.override(has_read_sizes=False), per_replica.recording_batch_size_reads(step):
                trace = trace_globally(self.fn, self.arguments[0], sizes)
                has_read_size = step.has_read_sizes
        except UsageError:
            raise
        except Exception as error:  # if the step is at fault, the replicas raise it again
            _log.debug("%s fails on the global batch.", step.name, exc_info=True)
            return Attempt(Evidence(error=_summary(error)), error=error)

        planned = PartitionedStep(
            trace,
            self.arguments,
            step,
            self.context,
            self.all_reduce,
            has_one_size=batch_sizes.takes_arrays(call),
            batch_size=sizes[0] if sizes else batch_sizes.nominal_size(call),
        )
        # A product such as `x.shape[0] * replicas` leaves only an ordinary constant in the graph.
        has_multiplied_size = bool(sizes) and self.reads.num_products != num_products
        evidence = self._evidence(planned, has_multiplied_size=has_multiplied_size)
        return Attempt(evidence, planned, has_read_size=has_read_size)

    def _evidence(self, planned: PartitionedStep, *, has_multiplied_size: bool) -> Evidence:
        plan = planned.plan
        model = self.step.model
        evidence = Evidence(
            replica_calls=frozenset(replica_uses(plan.graphs)),
            has_one_sample=planned.has_one_sample,
            indivisible="" if planned.has_one_sample else plan.fallback_reason,
        )
        if is_mode_stated():
            return evidence

        has_local_constant = (
            self.reads.is_multiplied
            and model is not None
            and per_replica.has_local_constant(plan, self._replicas, planned.batch_size)
        )
        uses_count = per_replica.uses_replica_count(plan, model, self.reads, self._replicas)
        return dataclasses.replace(
            evidence,
            has_local_constant=has_local_constant,
            uses_replica_count=uses_count or has_multiplied_size,
            has_keras_2_rnn=_has_keras_2_rnn(plan),
        )

    def building_layers(self, call: Call, *, for_shard: bool) -> Attempt:
        """Makes the first trace of a step that builds layers, which may store the batch size."""
        local_sizes = batch_sizes.static_sizes(self.arguments[0]) or ()
        if for_shard:
            if local_sizes:
                with per_replica.building_for_shard(call.model, local_sizes):
                    self.attempt(local_sizes)
            return self.attempt(None)

        sizes = self.sizes
        if sizes is None and batch_sizes.takes_arrays(call):
            # Keras 2's shards of arrays have a static size only if all are equal.
            totals = [size * self._replicas for size in local_sizes]
            if set(totals) == {batch_sizes.nominal_size(call)}:
                sizes = totals
        sizes = sizes or batch_sizes.fixed_sizes(call, self.arguments[0])
        with per_replica.building_for_global_batch(call.model, sizes or ()):
            return self.attempt(sizes)

    def with_static_sizes(self, attempt: Attempt) -> Attempt:
        """Traces the step again with static batch sizes, if it needs them or gains from them.

        Raises:
            SizesNeededError: If only the caller of the step can provide the sizes.
        """
        call = current_call()
        sizes = self.sizes
        nominal = sizes[0] if sizes else batch_sizes.nominal_size(call)
        planned = attempt.step
        if planned is not None and planned.trace.sizes:
            return attempt
        is_required = planned is None or 1 in (sizes or batch_sizes.declared_sizes(call))
        if planned is not None and not is_required and not attempt.has_read_size:
            if not self._gains_from_sizes(planned, nominal or 1):
                return attempt

        if sizes is None and batch_sizes.current_sizes.get() is not None:
            raise batch_sizes.SizesNeededError(is_optional=not is_required)
        if sizes is None:
            sizes = batch_sizes.fixed_sizes(call, self.arguments[0])
        if sizes is not None:
            return self.attempt(sizes)
        if planned is None or nominal is None or is_mode_stated():
            return attempt
        if per_replica.has_local_constant(planned.plan, self._replicas, nominal):
            if self._for_size(nominal).step is None:
                attempt.evidence = dataclasses.replace(attempt.evidence, has_local_constant=True)
        return attempt

    def _gains_from_sizes(self, planned: PartitionedStep, batch_size: int) -> bool:
        plan = planned.plan
        if any(n > 1 and n * self._replicas % batch_size == 0 for n in plan.constants):
            return True
        joins_batches = any(gather.operation == "ConcatV2" for gather in plan.gathers)
        return (joins_batches and planned.num_batches > 1) or has_unbuilt_layers(self.step.model)

    def on_one_shard(self, attempt: Attempt) -> Attempt | None:
        """Plans the step for the per-replica batch size, where only combining samples gathers."""
        if attempt.step is not None and not attempt.step.plan.gathers:
            return attempt
        local_size = (batch_sizes.nominal_size(current_call()) or 0) // self._replicas
        # A single sample would show nothing.
        return self._for_size(local_size) if local_size > 1 else None

    def _for_size(self, size: int) -> Attempt:
        return self.attempt([size] * len(tf.nest.flatten(self.arguments[0])))


def _has_keras_2_rnn(plan: Plan) -> bool:
    on_gpus = "GPU" in tf.distribute.get_strategy().extended.worker_devices[0]
    if not on_gpus or not plan.is_per_sample:
        return False
    return any(interface_of(graph, name) for graph in plan.graphs for name in graph._functions)


def _summary(error: Exception) -> str:
    lines = str(error).strip().splitlines() or [""]
    return f"{type(error).__name__}: {lines[0][:120]}"
