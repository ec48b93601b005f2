"""Plans the steps that describe the global batch, and refuses those that cannot."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable

from tfdist._compat.calls import Call, current_call, passes_whole_batch
from tfdist._compat.model_code import has_unbuilt_layers
from tfdist.step.context import StepContext
from tfdist.step.global_batch import batch_sizes
from tfdist.step.global_batch.attempts import Attempt, Tracer
from tfdist.step.global_batch.execution import PartitionedStep
from tfdist.step.global_batch.local_constants import (
    has_per_replica_shape,
    local_constants,
    LocalConstants,
    per_replica_shape_error,
)
from tfdist.step.global_batch.replica_count import CountUse, ReplicaCountReads
from tfdist.step.global_batch.reports import Reporter
from tfdist.step.mode import Caller, decide, Evidence, Facts
from tfdist.step.step import Step


class Partitioning:
    """Plans the steps of one strategy that do not run directly.

    Decisions rest only on what all ranks know, since one rank may trace again while others do not.

    Attributes:
        reporter: Records and logs the decisions.
        reports: How each of these steps has run so far.
        count_reads: Where the user's code has read the number of replicas.
    """

    def __init__(self, context: StepContext, expected_facts: Callable[[Call], Facts]) -> None:
        self._group = context.group
        self._expected_facts = expected_facts
        self.reporter = Reporter(context.group)
        self.reports = self.reporter.reports
        self.count_reads = ReplicaCountReads()
        # Only a step's first batch is checked: a short last one has other per-replica sizes.
        self._checked: weakref.WeakKeyDictionary[object, set[str]] = weakref.WeakKeyDictionary()

    def plan(self, tracer: Tracer, facts: Facts) -> Attempt:
        """Traces and plans a step.

        Raises:
            SizesNeededError: If the step needs static batch sizes, which its caller can provide.
            UnsupportedStepError: If it is written for replicas.
        """
        step = tracer.step
        static = batch_sizes.current_sizes.get()
        attempt = self._first_attempt(tracer, facts)
        if facts.caller is not Caller.DATA_PARALLEL and not (static and static.sizes is not None):
            needs_size = step.is_custom and self.has_read_count(step)
            attempt = tracer.with_static_sizes(attempt, needs_size=needs_size)
        planned = attempt.step
        if planned is None:
            return attempt
        if self.is_first(step):
            self._check_constants(tracer, planned, facts)
        elif step.model is None:  # another function may have the same name
            self.local_constants(step, facts, None).check_plan(planned.plan)

        indivisible = "" if planned.has_one_sample else planned.plan.fallback_reason
        self.reporter.decided(step, decide(facts, Evidence(planned.has_one_sample, indivisible)))
        # A last batch or a prediction of one sample needs no warning.
        is_single = facts.caller is Caller.KERAS and max(planned.trace.sizes or [0]) == 1
        warns = not is_single or batch_sizes.nominal_size(current_call()) == 1
        self.reporter.partitioned(step, planned, warns=warns)
        return attempt

    def is_first(self, step: Step) -> bool:
        """Returns whether no step of this name and model has succeeded yet.

        It also arranges to record this step's success.
        """
        names = self._checked.setdefault(self if step.model is None else step.model, set())
        step.on_success.append(functools.partial(names.add, step.name))
        return step.name not in names

    def has_read_count(self, step: Step) -> bool:
        """Returns whether the script has read the number of replicas."""
        return bool(self._count_use(step).replicas) or self.count_reads.is_read_in_step

    def local_constants(self, step: Step, facts: Facts, batch_size: int | None) -> LocalConstants:
        """Returns the numbers that a step must not divide by."""
        is_stated = facts.options.partition_steps == "always"
        # Keras's own step scales the loss itself, so layers and losses are not written to.
        if step.model is not None and not step.is_custom:
            return LocalConstants(step.name, {}, is_stated)
        meanings = local_constants(
            self._count_use(step),
            self._group.global_world.num_replicas,
            batch_size,
            is_read_in_step=self.count_reads.is_read_in_step,
            is_stated=is_stated,
        )
        use = self._count_use(step)
        factor = use.replicas if use.is_hidden and not is_stated else None
        return LocalConstants(step.name, meanings, is_stated, factor)

    def _count_use(self, step: Step) -> CountUse:
        # Ranks compare their reads only before they read a dataset.
        has_dataset = step.model is not None and not passes_whole_batch(current_call())
        is_agreed = has_dataset and self._group.global_world.size > 1
        return self.count_reads.agreed if is_agreed else self.count_reads.own

    def _check_constants(self, tracer: Tracer, planned: PartitionedStep, facts: Facts) -> None:
        step = tracer.step
        size = planned.batch_size
        self.local_constants(step, facts, size).check_plan(planned.plan)
        if facts.options.partition_steps == "always" or step.model is None or size is None:
            return
        if has_per_replica_shape(planned.plan, tracer.replicas, size):
            if self.has_read_count(step) or (not planned.trace.sizes and tracer.fails_at(size)):
                raise per_replica_shape_error(step.name)

    def _first_attempt(self, tracer: Tracer, facts: Facts) -> Attempt:
        if facts.caller is Caller.DATA_PARALLEL:
            return tracer.attempt(tracer.sizes)
        call = current_call()
        if call is not None and has_unbuilt_layers(call.model):
            # Keras 2 builds layers in a synchronous step, even if all later ones are local.
            return tracer.building_layers(call, for_shard=self._expected_facts(call).is_local_step)
        static = batch_sizes.current_sizes.get()
        return tracer.attempt(static.sizes if static else None)
