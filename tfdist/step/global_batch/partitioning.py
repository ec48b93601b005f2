"""Decides how a step runs: partitioned, on the whole batch, or per replica."""

from __future__ import annotations

import dataclasses
import logging
import weakref
from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist._compat.calls import Call, current_call, mentions, mentions_replicas
from tfdist._compat.model_code import has_unbuilt_layers
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.variables import extra_optimizers
from tfdist.data.datasets.per_rank import is_per_rank
from tfdist.dataflow.assumptions import lacks_rule
from tfdist.errors import UnsupportedStepError, UsageError
from tfdist.step.analysis.python_reads import recording_batch_size_reads
from tfdist.step.analysis.replica_count_reads import ReplicaCountReads, Use
from tfdist.step.context import StepContext
from tfdist.step.global_batch import batch_sizes, lazy_build, replica_style
from tfdist.step.global_batch.execution import ONE_SAMPLE, PartitionedStep
from tfdist.step.global_batch.reports import Reporter
from tfdist.step.global_batch.tracing import trace_globally
from tfdist.step.outputs import AllReduce
from tfdist.step.step import Step

_log = logging.getLogger(__name__)
_StepsByModel = weakref.WeakKeyDictionary[object, set[str]]
_UNVERIFIED = "tfdist cannot verify that it keeps samples apart"


@dataclasses.dataclass
class _Attempt:
    """The outcome of one trace.

    Attributes:
        step: The planned step; None if tracing has raised `error`.
        per_replica: Why it must run per replica, if it must.
        has_read_size: Whether Python code has asked for a batch size and received None.
    """

    step: PartitionedStep | None = None
    error: Exception | None = None
    per_replica: str = ""
    has_read_size: bool = False


class Partitioning:
    """Traces and plans the steps of one strategy.

    Decisions rest only on what all ranks know, since one rank may trace again while others do not.

    Attributes:
        reports: How each step has run so far.
    """

    def __init__(
        self,
        context: StepContext,
        reads: ReplicaCountReads,
        all_reduce: AllReduce,
        has_local_steps: Callable[[], bool],
    ) -> None:
        self._context = context
        self._group = context.group
        self._reads = reads
        self._all_reduce = all_reduce
        self._has_local_steps = has_local_steps
        self._reporter = Reporter(context.group)
        self.reports = self._reporter.reports
        # By model: the steps whose code is written for replicas, which need no further trace.
        self._for_replicas: _StepsByModel = weakref.WeakKeyDictionary()
        self._on_whole_batch: _StepsByModel = weakref.WeakKeyDictionary()

    def plan(
        self,
        step: Step,
        fn: Callable[..., object],
        arguments: Sequence[object],
        sizes: Sequence[int] | None,
    ) -> PartitionedStep | None:
        """Returns the partitioned step, or None if it must run per replica.

        Args:
            step: The state of the step.
            fn: Its function.
            arguments: The arguments of each local replica.
            sizes: The global size of each batched argument, if the enclosing trace fixes them.

        Raises:
            SizesNeededError: If the step needs static batch sizes, which its caller can provide.
            UnsupportedStepError: If a hand-written step is written for replicas.
        """
        if step.model is None:
            return self._plan_hand_written(step, self._attempt(step, fn, arguments, sizes))
        is_alone = self._group.in_local_step and self._group.active_world.num_local == 1
        if is_alone or step.name in self._for_replicas.get(step.model, ()):
            return None

        call = current_call()
        static = batch_sizes.current_sizes.get()
        if call is not None and has_unbuilt_layers(step.model):
            attempt = self._building_layers(step, fn, arguments, call, sizes)
        else:
            attempt = self._attempt(step, fn, arguments, static.sizes if static else None)
        circumstance = self._circumstance(call)
        if circumstance:
            self._report_per_replica(step, circumstance, attempt)
            return None
        if not attempt.per_replica and (static is None or static.sizes is None):
            attempt = self._with_static_sizes(step, fn, arguments, sizes, attempt)

        if attempt.step is not None and not attempt.per_replica:
            # A last batch or a prediction of one sample needs no warning.
            is_single = max(attempt.step.trace.sizes or [0]) == 1
            warns = not is_single or batch_sizes.nominal_size(call) == 1
            self._reporter.partitioned(step.name, attempt.step, warns=warns)
            return attempt.step
        if static is not None:
            static.are_unused = True
        reason = attempt.per_replica or f"fails on the global batch ({_summary(attempt.error)})"
        if attempt.step is None or reason == replica_style.HAS_LOCAL_CONSTANT:
            attempt = self._on_one_shard(step, fn, arguments, attempt)
        self._report_per_replica(step, reason, attempt)
        step.on_success.append(lambda: self._keep_per_replica(step))
        return None

    def expects_per_replica(self, call: Call) -> bool:
        """Returns whether a step is expected to run per replica, before any trace of it."""
        if call.method == "fit" and self._has_local_steps():
            return True
        replicas = self._group.global_world.num_replicas
        if self._circumstance(call) or lazy_build.seems_written_for_replicas(call, replicas):
            return True
        if call.model.run_eagerly:
            return self._may_use_replicas(call)
        size = batch_sizes.nominal_size(call)
        if size is None or size % replicas or Use.MULTIPLIED not in self._reads.uses:
            return False
        return lazy_build.uses_number(call, size // replicas)

    def has_run(self, step: Step) -> bool:
        """Returns whether a model's eager step has run on the whole batch before."""
        return step.name in self._on_whole_batch.get(step.model, ())

    def fall_back(self, step: Step) -> None:
        """Makes an eager step that has failed on the whole batch run per replica from now on."""
        step.on_success = [lambda: self._keep_per_replica(step)]
        self._report_per_replica(step, "fails on the global batch", _Attempt())

    def _keep_per_replica(self, step: Step) -> None:
        self._for_replicas.setdefault(step.model, set()).add(step.name)

    def runs_on_whole_batch(self, step: Step) -> bool:
        """Returns whether an eager step runs on the whole batch, and not per replica."""
        if step.name in self._for_replicas.get(step.model, ()) or self._group.in_local_step:
            return False
        call = current_call()
        if self.has_run(step) and not self._circumstance(call):
            return True
        reason = self._circumstance(call)
        if self._may_use_replicas(call):
            reason = "may be written for replicas"
        if reason:
            lazy_build.warn_of_global_sizes(step.model, step.name)
            self._reporter.per_replica(step.name, reason, f"with run_eagerly {_UNVERIFIED}")
            return False
        remedy = (
            "Compile without run_eagerly, or pass partition_steps=False to the strategy if the "
            "step treats samples separately"
        )
        step.on_success.append(
            lambda: self._reporter.whole_batch(step.name, "it runs eagerly", remedy)
        )
        step.on_success.append(
            lambda: self._on_whole_batch.setdefault(step.model, set()).add(step.name)
        )
        return True

    def _may_use_replicas(self, call: Call | None) -> bool:
        """Returns whether an eager step, which has no graph to inspect, may be one for replicas."""
        if self._reads.uses:
            return True
        return mentions_replicas(call) or mentions(call, "get_replica_context")

    def _circumstance(self, call: Call | None) -> str:
        """Returns why the job allows no partitioning, whatever the step's code is."""
        if call is None:
            return ""
        data = call.arguments.get("x")
        if self._group.in_local_step:
            return "takes local steps"
        if is_per_rank(data) or type(data).__name__ == "DatasetCreator":
            # Rows of different ranks may differ in shape, and indices in them are local.
            return "reads per-rank data, which has no global batch"
        if call.method in ("fit", "train_on_batch"):
            optimizers = [getattr(call.model, "optimizer", None), *extra_optimizers(call.model)]
            for optimizer in filter(None, optimizers):
                if any(getattr(inner, "sees_layers", False) for inner in nested(optimizer)):
                    return "is trained by K-FAC"
        return ""

    def _attempt(
        self,
        step: Step,
        fn: Callable[..., object],
        arguments: Sequence[object],
        sizes: Sequence[int] | None,
    ) -> _Attempt:
        call = current_call() if step.model is not None else None
        num_products = self._reads.num_products
        try:
            with step.override(has_read_sizes=False), recording_batch_size_reads(step):
                trace = trace_globally(fn, arguments[0], sizes)
                has_read_size = step.has_read_sizes
        except UsageError:
            raise
        except Exception as error:  # if the step is at fault, the replicas raise it again
            _log.debug("%s fails on the global batch.", step.name, exc_info=True)
            return _Attempt(error=error)

        nominal = sizes[0] if sizes else batch_sizes.nominal_size(call)
        planned = PartitionedStep(
            trace,
            arguments,
            step,
            self._context,
            self._all_reduce,
            has_one_size=batch_sizes.takes_arrays(call),
            fallback_reason=ONE_SAMPLE if nominal == 1 and not sizes else "",
        )
        replicas = self._group.global_world.num_replicas
        reason = replica_style.why_per_replica(
            planned.plan, step.model, self._reads, replicas, nominal
        )
        if sizes and self._reads.num_products != num_products:  # such as `x.shape[0] * replicas`
            reason = reason or replica_style.USES_COUNT
        return _Attempt(planned, None, reason, has_read_size)

    def _building_layers(
        self,
        step: Step,
        fn: Callable[..., object],
        arguments: Sequence[object],
        call: Call,
        sizes: Sequence[int] | None,
    ) -> _Attempt:
        """Makes the first trace of a step that builds layers, which may store the batch size."""
        local_sizes = batch_sizes.static_sizes(arguments[0]) or ()
        if self.expects_per_replica(call):
            if local_sizes:
                with lazy_build.building_for_shard(call.model, local_sizes):
                    self._attempt(step, fn, arguments, local_sizes)
            return self._attempt(step, fn, arguments, None)

        if sizes is None and batch_sizes.takes_arrays(call):
            # Keras 2's shards of arrays have a static size only if all are equal.
            replicas = self._group.global_world.num_replicas
            totals = [size * replicas for size in local_sizes]
            if set(totals) == {batch_sizes.nominal_size(call)}:
                sizes = totals
        sizes = sizes or batch_sizes.fixed_sizes(call, arguments[0])
        with lazy_build.building_for_global_batch(call.model, sizes or ()):
            return self._attempt(step, fn, arguments, sizes)

    def _with_static_sizes(
        self,
        step: Step,
        fn: Callable[..., object],
        arguments: Sequence[object],
        sizes: Sequence[int] | None,
        attempt: _Attempt,
    ) -> _Attempt:
        """Traces a step again with static batch sizes, if it needs them or gains from them."""
        call = current_call()
        declared = batch_sizes.declared_sizes(call)
        nominal = sizes[0] if sizes else batch_sizes.nominal_size(call)
        replicas = self._group.global_world.num_replicas
        planned = attempt.step
        if planned is not None and planned.trace.sizes:
            return attempt
        is_required = planned is None or 1 in (sizes or declared)
        if planned is not None and not is_required and not attempt.has_read_size:
            unit = nominal or 1
            has_constant = any(n > 1 and n * replicas % unit == 0 for n in planned.plan.constants)
            joins_batches = any(gather.operation == "ConcatV2" for gather in planned.plan.gathers)
            may_match = joins_batches and planned.num_batches > 1
            if not has_constant and not may_match and not has_unbuilt_layers(step.model):
                return attempt

        if sizes is None and batch_sizes.current_sizes.get() is not None:
            raise batch_sizes.SizesNeededError(is_optional=not is_required)
        if sizes is None:
            sizes = batch_sizes.fixed_sizes(call, arguments[0])
        if sizes is not None:
            return self._attempt(step, fn, arguments, sizes)
        if planned and replica_style.has_local_constant(planned.plan, replicas, nominal):
            full = [nominal or 0] * len(tf.nest.flatten(arguments[0]))
            if self._attempt(step, fn, arguments, full).step is None:
                attempt.per_replica = replica_style.HAS_LOCAL_CONSTANT
        return attempt

    def _on_one_shard(
        self, step: Step, fn: Callable[..., object], arguments: Sequence[object], attempt: _Attempt
    ) -> _Attempt:
        """Plans a step for the per-replica batch size, where only combining samples gathers."""
        if attempt.step is not None and not attempt.step.plan.gathers:
            return attempt
        nominal = batch_sizes.nominal_size(current_call()) or 0
        local_size = nominal // self._group.global_world.num_replicas
        if local_size < 2:  # a single sample would show nothing
            return _Attempt()
        return self._attempt(step, fn, arguments, [local_size] * len(tf.nest.flatten(arguments[0])))

    def _plan_hand_written(self, step: Step, attempt: _Attempt) -> PartitionedStep:
        if attempt.error is not None:
            raise attempt.error
        if attempt.step is None or attempt.per_replica:
            raise UnsupportedStepError(
                "tfdist.data_parallel takes a step that is written for one process, but this one "
                f"{attempt.per_replica}. Remove that, or call the step through strategy.run.",
                step=step.name,
            )
        self._reporter.partitioned(step.name, attempt.step, warns=True)
        return attempt.step

    def _report_per_replica(self, step: Step, reason: str, attempt: _Attempt) -> None:
        """Reports a step that runs per replica, once it has been traced without an error."""
        lazy_build.warn_of_global_sizes(step.model, step.name)  # at once: it may explain an error
        doubt = _UNVERIFIED
        if attempt.step is not None:
            doubt = replica_style.doubt_about(attempt.step.plan)
            for gather in attempt.step.plan.gathers[:1]:  # which the doubt names
                name = f"{gather.operation} at {gather.line}"
                self._context.suppress_warning(step.model, lacks_rule(name))
        step.on_success.append(lambda: self._reporter.per_replica(step.name, reason, doubt))


def _summary(error: Exception | None) -> str:
    lines = str(error).strip().splitlines() or [""]
    return f"{type(error).__name__}: {lines[0][:120]}"
