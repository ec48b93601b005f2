"""Follows a running `fit`, and measures where its time goes."""

from __future__ import annotations

import collections
import time
from collections.abc import Sequence
from typing import NamedTuple

from tfdist._compat.keras_version import keras
from tfdist._compat.tracing import TracingWatch
from tfdist.callbacks._parts.report import accounting
from tfdist.callbacks._parts.report.accounting import (
    BETWEEN_STEPS,
    CALLBACK,
    COMPUTATION,
    Part,
    Reading,
    REPORT,
    SAVING,
    Seconds,
    STARTUP,
    VALIDATION,
)
from tfdist.callbacks._parts.report.stopwatch import Stopwatch
from tfdist.comm.step_clock import GraphTotals, StepClock
from tfdist.integration.fit.timed_callbacks import owner_of
from tfdist.step.runner import StepRunner

# Names, since older versions of Keras lack some of these classes.
_SAVERS = {"BackupAndRestore", "CheckpointAndResume", "ModelCheckpoint", "OrbaxCheckpoint"}


class Lap(NamedTuple):
    """What one rank has measured in an epoch.

    Attributes:
        opening: The time up to the end of the first step of `fit`, and that of later steps that
            were traced.
        opening_steps: The steps of the first execution in `fit`; 0 in later epochs.
        seconds: The remaining time.
        steps: The remaining steps.
        handed_bytes: The bytes that the remaining steps passed to the communication backend.
    """

    opening: Seconds
    opening_steps: int
    seconds: Seconds
    steps: int
    handed_bytes: int


class FitTimer:
    """Times one `fit` on one rank.

    `fit` reports each callback that it calls, so the position of the report in the list does not
    change which part gets a moment.

    Args:
        runner: The step runner of the model's strategy.
        report: The callback that calls the other methods.
        callbacks: The callbacks of the `fit`. Several of one class are numbered in this order.
        started_s: When `fit` was called, by `time.perf_counter`.

    Attributes:
        clock: Must be set on the process group while the step is traced and runs.
    """

    def __init__(
        self,
        runner: StepRunner,
        report: keras.callbacks.Callback,
        callbacks: Sequence[keras.callbacks.Callback],
        started_s: float,
    ) -> None:
        self.clock = StepClock()
        self._runner = runner
        self._stopwatch = Stopwatch(self._read, STARTUP, self._read()._replace(elapsed_s=started_s))
        self._tracing = TracingWatch()
        self._parts = {id(report): REPORT}
        self._class_counts: collections.Counter[str] = collections.Counter()
        self._training = {COMPUTATION, BETWEEN_STEPS, REPORT}
        for callback in callbacks:
            self._part_of(callback)
        self._opening: Seconds = {}
        self._opening_steps = 0
        self._steps = 0
        self._graph_start = GraphTotals(0.0, 0.0, 0)
        self._graph_end: GraphTotals | None = None

    @property
    def is_starting(self) -> bool:
        """Whether the first step, which is traced, has yet to end."""
        return self._stopwatch.phase == STARTUP

    def enter_callback(self, callback: keras.callbacks.Callback) -> None:
        self._stopwatch.enter(self._part_of(callback))

    def leave_callback(self) -> None:
        self._stopwatch.leave()

    def begin_epoch(self) -> None:
        self._graph_start = self.clock.read()
        self._graph_end = None

    def begin_step(self) -> None:
        if not self.is_starting:
            self._begin_batch(COMPUTATION)

    def end_step(self, steps: int) -> None:
        """Ends one execution, which has several steps with `steps_per_execution`."""
        if self.is_starting:
            self._end_startup()
            self._opening_steps = steps
        else:
            self._end_batch(BETWEEN_STEPS)
            self._steps += steps

    def begin_validation(self) -> None:
        if self.is_starting:  # a federated client may have had no step
            self._end_startup()
        # The graph of validation reads batches and runs collectives too.
        self._graph_end = self._graph_end or self.clock.read()
        self._stopwatch.switch(VALIDATION)

    def begin_validation_step(self) -> None:
        self._begin_batch(VALIDATION)

    def end_validation_step(self) -> None:
        self._end_batch(VALIDATION)

    def end_validation(self) -> None:
        self._stopwatch.switch(BETWEEN_STEPS)

    def end_epoch(self) -> Lap:
        """Returns the measurements since the end of the previous epoch."""
        if self.is_starting:
            self._end_startup()
        self._stopwatch.switch(BETWEEN_STEPS)  # a step that found no more data has no end
        start, end = self._graph_start, self._graph_end or self.clock.read()
        seconds = accounting.divide(
            self._stopwatch.lap(),
            training=self._training,
            graph_input_s=end.input_s - start.input_s,
            wire_s=end.wire_s - start.wire_s,
        )
        if STARTUP in seconds:
            self._opening = accounting.add_up([self._opening, {STARTUP: seconds.pop(STARTUP)}])
        handed_bytes = end.sent_bytes - start.sent_bytes
        lap = Lap(self._opening, self._opening_steps, seconds, self._steps, handed_bytes)
        self._opening = {}
        self._opening_steps = self._steps = 0
        return lap

    def end_training(self) -> Seconds:
        """Returns the time since the end of the last epoch."""
        return accounting.divide(self._stopwatch.lap(), training=self._training)

    def _begin_batch(self, phase: Part) -> None:
        self._stopwatch.switch(phase)
        self._tracing.has_traced()

    def _end_batch(self, next_phase: Part) -> None:
        # A new shape, such as that of a short last batch, is traced once in a run.
        self._stopwatch.switch(next_phase, ended_as=STARTUP if self._tracing.has_traced() else None)

    def _end_startup(self) -> None:
        # Until now, the callbacks that save have been restoring.
        self._opening = accounting.add_up(
            {STARTUP if part.kind == SAVING else part: reading.elapsed_s}
            for part, reading in self._stopwatch.lap().items()
        )
        self._stopwatch.switch(BETWEEN_STEPS)
        self.begin_epoch()

    def _read(self) -> Reading:
        return Reading(
            time.perf_counter(),
            self.clock.read_eagerly_s,
            self.clock.waited_s,
            self._runner.sync.exchange_s,
            self._runner.recovery.regroup_s,
        )

    def _part_of(self, callback: keras.callbacks.Callback) -> Part:
        owner = owner_of(callback)
        if id(owner) not in self._parts:
            name = type(owner).__name__
            self._class_counts[name] += 1
            count = self._class_counts[name]
            saves = any(cls.__name__ in _SAVERS for cls in type(owner).__mro__)
            part = Part(SAVING if saves else CALLBACK, name if count == 1 else f"{name} {count}")
            self._parts[id(owner)] = part
            # Our callbacks that follow the batch size read the step's batch and pass a barrier.
            if not saves and getattr(owner, "steers", False):
                self._training.add(part)
        return self._parts[id(owner)]
