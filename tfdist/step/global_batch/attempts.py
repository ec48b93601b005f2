"""Traces and plans a step on the global batch, with static sizes if it needs them."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist._compat.calls import Call, current_call
from tfdist._compat.model_code import has_unbuilt_layers
from tfdist.errors import UnsupportedStepError, UsageError
from tfdist.step.context import StepContext
from tfdist.step.global_batch import batch_sizes
from tfdist.step.global_batch.execution import PartitionedStep
from tfdist.step.global_batch.tracing import trace_globally
from tfdist.step.outputs import AllReduce
from tfdist.step.step import Step


@dataclasses.dataclass
class Attempt:
    """The outcome of one trace.

    Attributes:
        step: The planned step; None if tracing has raised `error`.
        has_read_size: Whether Python code has asked for a batch size and received None.
    """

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
    all_reduce: AllReduce

    @property
    def replicas(self) -> int:
        return self.context.group.global_world.num_replicas

    def attempt(self, sizes: Sequence[int] | None) -> Attempt:
        """Traces the step for these sizes of its batched arguments; None leaves them unknown."""
        step = self.step
        call = current_call() if step.model is not None else None
        try:
            with batch_sizes.recording_reads() as reads:
                trace = trace_globally(self.fn, self.arguments[0], sizes)
        except (UsageError, UnsupportedStepError):
            raise
        except Exception as error:  # the step may only lack static sizes
            return Attempt(error=error)

        planned = PartitionedStep(
            trace,
            self.arguments,
            step,
            self.context,
            self.all_reduce,
            has_one_size=batch_sizes.takes_arrays(call),
            batch_size=sizes[0] if sizes else batch_sizes.nominal_size(call),
        )
        return Attempt(planned, has_read_size=reads.has_read_size)

    def building_layers(self, call: Call, *, for_shard: bool) -> Attempt:
        """Makes the first trace of a step that builds layers, which may store the batch size."""
        local_sizes = batch_sizes.static_sizes(self.arguments[0]) or ()
        if for_shard:
            if local_sizes:
                self.attempt(local_sizes)
            return self.attempt(None)

        sizes = self.sizes
        if sizes is None and batch_sizes.takes_arrays(call):
            # Keras 2's shards of arrays have a static size only if all are equal.
            totals = [size * self.replicas for size in local_sizes]
            if set(totals) == {batch_sizes.nominal_size(call)}:
                sizes = totals
        return self.attempt(sizes or batch_sizes.fixed_sizes(call, self.arguments[0]))

    def with_static_sizes(self, attempt: Attempt, *, needs_size: bool) -> Attempt:
        """Traces the step again with static batch sizes, if it needs them or gains from them.

        Args:
            attempt: The trace for unknown sizes.
            needs_size: Whether the caller wants to know the batch size, to check the step.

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
            is_wanted = needs_size and nominal is None
            if not is_wanted and not self._gains_from_sizes(planned, nominal or 1):
                return attempt

        if sizes is None and batch_sizes.current_sizes.get() is not None:
            raise batch_sizes.SizesNeededError(is_optional=not is_required)
        if sizes is None:
            sizes = batch_sizes.fixed_sizes(call, self.arguments[0])
        return attempt if sizes is None else self.attempt(sizes)

    def fails_at(self, batch_size: int) -> bool:
        """Returns whether the step cannot be traced for a global batch of this size."""
        return self.attempt([batch_size] * len(tf.nest.flatten(self.arguments[0]))).step is None

    def _gains_from_sizes(self, planned: PartitionedStep, batch_size: int) -> bool:
        plan = planned.plan
        if any(n > 1 and n * self.replicas % batch_size == 0 for n in plan.constants):
            return True
        joins_batches = any(gather.operation == "ConcatV2" for gather in plan.gathers)
        return (joins_batches and planned.num_batches > 1) or has_unbuilt_layers(self.step.model)
