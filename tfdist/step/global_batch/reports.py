"""Records and logs how each step runs."""

import dataclasses
import logging
import weakref

import tensorflow as tf

from tfdist.cluster.notice import notice
from tfdist.comm.process_group import ProcessGroup
from tfdist.step.global_batch.execution import PartitionedStep
from tfdist.step.mode import Decision, Mode, Reason
from tfdist.step.step import Step

_log = logging.getLogger(__name__)
_COSTLY_BYTES = 2**20
"""A smaller gather costs little more than the latency of a message."""
_REMEDY = (
    "Put the samples on axis 0 of all inputs, and wrap functions that treat each sample alone in "
    "tfdist.per_sample"
)


@dataclasses.dataclass
class StepReport:
    """How one step runs.

    Attributes:
        name: The step, such as "Net.train_step".
        mode: Its mode.
        reason: Why it is not partitioned.
        gathers: A line for each tensor that is gathered.
        sharded_fraction: The part of its products, convolutions and lookups that runs on shards.
    """

    name: str
    mode: Mode
    reason: str = ""
    gathers: list[str] = dataclasses.field(default_factory=list)
    sharded_fraction: float = 1.0


def describe(name: str, decision: Decision) -> str:
    """Returns a line with a step's mode and reason."""
    return f"{name}: {decision.mode}, because it {decision.explanation}"


class Reporter:
    """Keeps the reports, and logs each message once, on rank 0."""

    def __init__(self, group: ProcessGroup) -> None:
        self._group = group
        self._logged: set[object] = set()
        self.reports: list[StepReport] = []
        self._explanations: weakref.WeakKeyDictionary[object, dict[str, list[str]]] = (
            weakref.WeakKeyDictionary()
        )

    def decided(self, step: Step, decision: Decision) -> None:
        """Records the latest decision on a model's step, for `explain`."""
        if step.model is not None:
            self._explanations.setdefault(step.model, {})[step.name] = [
                describe(step.name, decision)
            ]

    def explain(self, model: object) -> str:
        """Returns the mode, reason and gathers of each step of a model that has run."""
        return "\n".join("\n".join(lines) for lines in self._explanations.get(model, {}).values())

    def partitioned(self, step: Step, planned: PartitionedStep, *, warns: bool) -> None:
        """Records and logs how a planned step runs.

        If the step falls back to the whole batch, it warns of that only if `warns` is True.
        """
        name = step.name
        plan = planned.plan
        inputs = planned.gathered_inputs
        if plan.fallback_reason:
            remedy = "Larger batches are sharded" if planned.has_one_sample else _REMEDY
            self._whole_batch(name, plan.fallback_reason, remedy, warns=warns)
            return
        fraction = plan.sharded_fraction
        gathers = [*inputs, *map(str, plan.gathers)]
        self._add(StepReport(name, Mode.PARTITIONED, "", gathers, fraction))
        if step.model is not None:
            self._explanations[step.model][name] += [f"  gathers {gather}" for gather in gathers]
        for gather in gathers:
            _log.debug("%s gathers %s.", name, gather)
        costly = {description: description for description in inputs}
        for tensor in plan.gathers:
            if tensor.num_bytes(planned.batch_size) >= _COSTLY_BYTES:
                costly.setdefault(f"{tensor.operation} {tensor.line}", str(tensor))
        for key, gather in costly.items():
            if self._is_new(key):  # `evaluate` and `predict` would repeat what `fit` has logged
                notice(_log, "%s gathers %s.", name, gather)
        if fraction < 0.5 and self._is_new(name, "mostly replicated"):
            _log.warning(
                "%s gets little speed-up from more devices: %s, and every replica runs most of it "
                "in full. %s.",
                name,
                f"it gathers {gathers[0]}" if gathers else "its work is not on a batch",
                _REMEDY,
            )

    def eager(self, name: str) -> None:
        """Reports an eager step that runs on the whole batch."""
        remedy = (
            "Compile without run_eagerly, or give the strategy `loss_reduction` if the step "
            "treats samples separately"
        )
        self._whole_batch(name, f"it {Reason.EAGER.value}", remedy)

    def _whole_batch(self, name: str, reason: str, remedy: str, *, warns: bool = True) -> None:
        self._add(StepReport(name, Mode.WHOLE_BATCH, reason, sharded_fraction=0.0))
        if warns and self._is_new(name, reason):
            _log.warning(
                "Every replica runs %s on the whole batch, because %s. The result is that of one "
                "process, with no speed-up. %s.",
                name,
                reason,
                remedy,
            )

    def _add(self, report: StepReport) -> None:
        # An eager step is reported each time it runs.
        if not tf.executing_eagerly() or report not in self.reports:
            self.reports.append(report)

    def _is_new(self, *key: str) -> bool:
        is_new = key not in self._logged
        self._logged.add(key)
        return is_new and self._group.global_world.rank == 0
