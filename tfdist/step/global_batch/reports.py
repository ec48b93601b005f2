"""Records and logs how each step runs."""

import dataclasses
import logging
from typing import Literal

import tensorflow as tf

from tfdist.cluster.notice import notice
from tfdist.comm.process_group import ProcessGroup
from tfdist.step.global_batch.execution import ONE_SAMPLE, PartitionedStep

_log = logging.getLogger(__name__)
_REMEDY = (
    "Put the samples on axis 0 of all inputs, and wrap functions that treat each sample alone in "
    "tfdist.per_sample"
)


@dataclasses.dataclass
class StepReport:
    """How one step runs.

    Attributes:
        name: The step, such as "Net.train_step".
        mode: Whether it is "partitioned", runs on the "whole batch" everywhere, or runs
            "per replica" as in `tf.distribute`.
        reason: Why it is not partitioned.
        gathers: A line for each tensor that is gathered.
        sharded_fraction: The part of its products, convolutions and lookups that runs on shards.
    """

    name: str
    mode: Literal["partitioned", "whole batch", "per replica"]
    reason: str = ""
    gathers: list[str] = dataclasses.field(default_factory=list)
    sharded_fraction: float = 1.0


class Reporter:
    """Keeps the reports, and logs each message once, on rank 0."""

    def __init__(self, group: ProcessGroup) -> None:
        self._group = group
        self._logged: set[object] = set()
        self.reports: list[StepReport] = []

    def partitioned(self, name: str, step: PartitionedStep, *, warns: bool) -> None:
        """Reports a planned step; unless it `warns`, a lack of speed-up is no news."""
        plan = step.plan
        inputs = step.gathered_inputs
        if plan.fallback_reason:
            remedy = "Larger batches are sharded" if plan.fallback_reason == ONE_SAMPLE else _REMEDY
            self.whole_batch(name, plan.fallback_reason, remedy, warns=warns)
            return
        fraction = plan.sharded_fraction
        gathers = [*inputs, *map(str, plan.gathers)]
        self._add(StepReport(name, "partitioned", "", gathers, fraction))
        keys = [*inputs, *(f"{gather.operation} {gather.line}" for gather in plan.gathers)]
        for key, gather in zip(keys, gathers, strict=True):
            if self._is_new(name, key):
                notice(_log, "%s gathers %s.", name, gather)
        if fraction < 0.5 and self._is_new(name, "mostly replicated"):
            _log.warning(
                "%s gets little speed-up from more devices: %s, and every replica runs most of it "
                "in full. %s.",
                name,
                f"it gathers {gathers[0]}" if gathers else "its work is not on a batch",
                _REMEDY,
            )

    def whole_batch(self, name: str, reason: str, remedy: str, *, warns: bool = True) -> None:
        self._add(StepReport(name, "whole batch", reason, sharded_fraction=0.0))
        if warns and self._is_new(name, reason):
            _log.warning(
                "Every replica runs %s on the whole batch, because %s. The result is that of one "
                "process, with no speed-up. %s.",
                name,
                reason,
                remedy,
            )

    def per_replica(self, name: str, reason: str, doubt: str = "") -> None:
        """Reports a step that runs on each shard; `doubt` says why that may change the result."""
        self._add(StepReport(name, "per replica", reason))
        if doubt and self._is_new(name, reason, doubt):
            _log.warning(
                "%s may differ from one process. It runs on each replica's shard, because it %s, "
                'and %s. If that is intended, pass loss_reduction="mean" or "sum" to the strategy.',
                name,
                reason,
                doubt,
            )

    def _add(self, report: StepReport) -> None:
        # An eager step is reported each time it runs.
        if not tf.executing_eagerly() or report not in self.reports:
            self.reports.append(report)

    def _is_new(self, *key: str) -> bool:
        is_new = key not in self._logged
        self._logged.add(key)
        return is_new and self._group.global_world.rank == 0
