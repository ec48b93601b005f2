"""Gives `mode.decide` the evidence on a step, and remembers and reports its decision."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable

from tfdist import per_replica
from tfdist._compat.calls import Call, current_call
from tfdist._compat.model_code import has_unbuilt_layers
from tfdist.compatibility import check_compatible, Feature
from tfdist.errors import UnsupportedStepError
from tfdist.graph.traversal import user_line
from tfdist.spmd.plan import Plan
from tfdist.spmd.scheduling import walk
from tfdist.step.context import StepContext
from tfdist.step.global_batch import batch_sizes
from tfdist.step.global_batch.attempts import Attempt, Tracer
from tfdist.step.global_batch.execution import PartitionedStep
from tfdist.step.global_batch.reports import Reporter
from tfdist.step.mode import Caller, decide, Decision, Evidence, Facts, Mode, Reason
from tfdist.step.step import Step

_UNVERIFIED = "tfdist cannot verify that it keeps samples apart"


class Partitioning:
    """Plans the steps of one strategy that do not run directly.

    Decisions rest only on what all ranks know, since one rank may trace again while others do not.

    Attributes:
        reporter: Records and logs the decisions.
        reports: How each of these steps has run so far.
    """

    def __init__(
        self,
        context: StepContext,
        reads: per_replica.ReplicaCountReads,
        expected_facts: Callable[[Call], Facts],
    ) -> None:
        self._context = context
        self._group = context.group
        self._reads = reads
        self._expected_facts = expected_facts
        self.reporter = Reporter(context.group)
        self.reports = self.reporter.reports
        # What has settled the mode of a model's step, by its name. It need not be collected again.
        self._evidence: weakref.WeakKeyDictionary[object, dict[str, Evidence]] = (
            weakref.WeakKeyDictionary()
        )

    def earlier_evidence(self, step: Step) -> Evidence | None:
        """Returns what a step has shown when it ran eagerly, or turned out to be for replicas."""
        if step.model is None:
            return None
        return self._evidence.get(step.model, {}).get(step.name)

    def plan(self, tracer: Tracer, facts: Facts) -> PartitionedStep | None:
        """Traces a step, and returns it with its plan, or None if it must run per replica.

        Raises:
            SizesNeededError: If the step needs static batch sizes, which its caller can provide.
            UnsupportedStepError: If it must run per replica, which the user has ruled out.
        """
        step = tracer.step
        static = batch_sizes.current_sizes.get()
        attempt = self._first_attempt(tracer, facts)
        decision = decide(facts, attempt.evidence)
        has_sizes = facts.caller is Caller.DATA_PARALLEL or (static and static.sizes is not None)
        may_partition = decision.mode is not Mode.PER_REPLICA or decision.reason is Reason.FAILS
        if may_partition and not has_sizes:
            attempt = tracer.with_static_sizes(attempt)
            decision = decide(facts, attempt.evidence)
        self.reporter.decided(step, decision)

        if attempt.step is not None and decision.mode is not Mode.PER_REPLICA:
            # A last batch or a prediction of one sample needs no warning.
            is_single = facts.caller is Caller.KERAS and max(attempt.step.trace.sizes or [0]) == 1
            warns = not is_single or batch_sizes.nominal_size(current_call()) == 1
            self.reporter.partitioned(step, attempt.step, warns=warns)
            return attempt.step

        _check_may_run_per_replica(step, facts, decision, attempt.error)
        if static is not None:
            static.are_unused = True
        if decision.reason in (Reason.FAILS, Reason.LOCAL_CONSTANT):
            self._report_per_replica(step, decision, tracer.on_one_shard(attempt))
        else:
            self._report_per_replica(step, decision, attempt)
        self._remember(step, attempt.evidence)
        return None

    def decide_eagerly(self, step: Step, facts: Facts) -> Decision:
        """Decides on an eager step, which has no graph to inspect."""
        if evidence := self.earlier_evidence(step):
            return decide(facts, evidence)
        evidence = self._eager_evidence(current_call(), facts)
        decision = decide(facts, evidence)
        self.reporter.decided(step, decision)
        if decision.mode is Mode.PER_REPLICA:
            self._report_eager_per_replica(step, decision)
        else:
            step.on_success.append(functools.partial(self.reporter.eager, step.name))
            self._remember(step, evidence)
        return decision

    def fall_back(self, step: Step, facts: Facts) -> None:
        """Makes an eager step that has failed on the whole batch run per replica from now on."""
        evidence = Evidence(error="")
        decision = decide(facts, evidence)
        step.on_success = []
        self._remember(step, evidence)
        self.reporter.decided(step, decision)
        self._report_per_replica(step, decision, None)

    def check_shards(self, tracer: Tracer, facts: Facts, decision: Decision) -> None:
        """Warns if a step combines samples, but its job has no global batch to give it.

        Raises:
            IncompatibleFeaturesError: If the user has stated that steps are partitioned.
        """
        step = tracer.step
        if decision.reason not in (Reason.LOCAL_STEPS, Reason.PER_RANK_DATA, Reason.KFAC):
            return
        check_compatible(
            {
                Feature.STATED_PARTITIONING: facts.options.partition_steps == "always",
                Feature.PER_RANK_DATA: facts.has_per_rank_data,
                Feature.KFAC: facts.trains_with_kfac,
            }
        )
        if self.earlier_evidence(step) not in (None, Evidence()):
            return  # it was reported as a step for replicas
        if facts.is_eager:
            if not facts.is_local_step:
                self._report_eager_per_replica(step, decision)
        elif not facts.is_local_step or self._group.active_world.num_local > 1:
            self._report_per_replica(step, decision, self._first_attempt(tracer, facts))

    def expects_shards(self, call: Call, facts: Facts) -> bool:
        """Returns whether a step is expected to see shards, for layers that are built before it."""
        if decide(facts).mode in (Mode.DIRECT, Mode.PER_REPLICA):
            return True
        if facts.options.partition_steps == "always":
            return False
        replicas = self._group.global_world.num_replicas
        if per_replica.seems_written_for_replicas(call, replicas):
            return True
        if facts.is_eager:
            return self._eager_evidence(call, facts).may_use_replicas
        size = batch_sizes.nominal_size(call)
        if size is None or size % replicas or not self._reads.is_multiplied:
            return False
        return per_replica.uses_number(call, size // replicas)

    def _first_attempt(self, tracer: Tracer, facts: Facts) -> Attempt:
        if facts.caller is Caller.DATA_PARALLEL:
            return tracer.attempt(tracer.sizes)
        call = current_call()
        if call is not None and has_unbuilt_layers(call.model):
            # Keras 2 builds layers in a synchronous step, even if all later ones are local.
            for_shard = self._expected_facts(call).is_local_step or self.expects_shards(call, facts)
            return tracer.building_layers(call, for_shard=for_shard)
        static = batch_sizes.current_sizes.get()
        return tracer.attempt(static.sizes if static else None)

    def _eager_evidence(self, call: Call | None, facts: Facts) -> Evidence:
        if facts.options.partition_steps == "always":
            return Evidence()
        may_use_replicas = (
            self._reads.is_read
            or per_replica.mentions_replicas(call)
            or per_replica.mentions(call, "get_replica_context")
        )
        return Evidence(may_use_replicas=may_use_replicas)

    def _remember(self, step: Step, evidence: Evidence) -> None:
        """Keeps the evidence, unless the step fails: the user may then correct and repeat it."""
        of_model = self._evidence.setdefault(step.model, {})
        step.on_success.append(functools.partial(of_model.update, {step.name: evidence}))

    def _report_eager_per_replica(self, step: Step, decision: Decision) -> None:
        per_replica.warn_of_global_sizes(step.model, step.name)
        self.reporter.per_replica(step.name, decision, f"with run_eagerly {_UNVERIFIED}")

    def _report_per_replica(self, step: Step, decision: Decision, attempt: Attempt | None) -> None:
        """Reports a step that runs per replica, once it has been traced without an error."""
        # A layer's stored size may be why the trace fails, so that warning cannot wait.
        per_replica.warn_of_global_sizes(step.model, step.name)
        warning = _UNVERIFIED
        if attempt is not None and attempt.step is not None:
            plan = attempt.step.plan
            warning = _why_shards_may_differ(plan, attempt.evidence)
            if plan.gathers:
                # The analysis would warn of the same operation again, so that is suppressed.
                name = f"{plan.gathers[0].operation} at {plan.gathers[0].line}"
                self._context.suppress_warning(step.model, per_replica.lacks_rule(name))
        step.on_success.append(lambda: self.reporter.per_replica(step.name, decision, warning))


def _check_may_run_per_replica(
    step: Step, facts: Facts, decision: Decision, error: Exception | None
) -> None:
    if facts.caller is Caller.DATA_PARALLEL:
        setting = "tfdist.data_parallel"
        remedy = "call the step through strategy.run"
    elif facts.options.partition_steps == "always":
        setting = 'partition_steps="always"'
        remedy = "pass partition_steps=False"
    else:
        return
    if error is not None:
        raise error
    raise UnsupportedStepError(
        f"{setting} takes a step that is written for one process, but this one "
        f"{decision.explanation}. Remove that, or {remedy}.",
        step=step.name,
    )


def _why_shards_may_differ(plan: Plan, evidence: Evidence) -> str:
    """Returns why a step may give another result on shards than its plan would; "" if it cannot."""
    if evidence.indivisible:
        return evidence.indivisible
    if plan.gathers:
        return f"{plan.gathers[0].operation} at {plan.gathers[0].line} may need other samples"
    if Reason.COLLECTIVES not in evidence.replica_calls:
        for node in walk(plan.block):
            if node.op.type in ("Range", "Where") and node.outputs[0].has_batch_axis:
                return f"{user_line(node.op)} numbers the samples of the batch"
    return ""
