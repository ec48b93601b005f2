"""Takes a snapshot after each step, stores or compares it, and stops the script at the end."""

from __future__ import annotations

import abc
import contextlib
import multiprocessing
import os
from collections.abc import Iterator, Mapping
from typing import NoReturn

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist.cli.verify.comparison import compare, HALF_PRECISION, Kind, Snapshot, Tolerance
from tfdist.cli.verify.results import REFERENCE, REPEAT, Result, Workspace
from tfdist.cli.verify.variables import read_outputs, Variables
from tfdist.cluster.launch import read_launch


class Recorder(abc.ABC):
    """The observer of one process's training steps.

    Attributes:
        result: What the recorder has observed.
        variables: The script's variables.
        strategies: The tfdist strategies of this process; the reference has none.
        is_in_step: Whether a step is running.
    """

    def __init__(self, workspace: Workspace, process: int | str, num_steps: int) -> None:
        self.result = Result()
        self.variables = Variables()
        self.strategies: list[tf.distribute.Strategy] = []
        self.is_in_step = False
        self._workspace = workspace
        self._process = process
        self._num_steps = num_steps
        self._num_evaluations = 0  # how many to wait for after the last step

    def begin_step(self, model: keras.Model | None) -> None:
        """Records the initial weights before the first step. Every rank must call it."""
        self.is_in_step = True
        if model is not None:
            self._check_strategy(model.distribute_strategy)
        if self.result.steps == 0:
            self.variables.track(model)
            self._record_initial(self.variables.read_weights())

    def end_step(self, model: keras.Model | None, outputs: Mapping[str, object]) -> None:
        """Records a step, and exits after the last one.

        This is a collective: every rank must call it.
        """
        self.is_in_step = False
        self.variables.track(model)
        self.variables.track_optimized()
        snapshot = read_outputs(outputs) | self.variables.read_weights()
        for number, optimizer in enumerate(self.variables.optimizers, start=1):
            with self._gathered(optimizer):
                snapshot |= self.variables.read_optimizer(optimizer, number)

        self.result.steps += 1
        self._record(snapshot)
        self._stop_if_done()

    def end_evaluation(self, logs: Mapping[str, object]) -> None:
        """Records the logs of a validation. Every rank must call it."""
        self.result.evaluations += 1
        self._record_logs(f"evaluation-{self.result.evaluations}", read_outputs(logs))
        self._stop_if_done()

    def _stop_if_done(self) -> None:
        self.save_result()
        result = self.result
        if result.steps == self._num_steps and result.evaluations >= self._num_evaluations:
            self.stop()

    def save_result(self) -> None:
        self._workspace.write_result(self._process, self.result)

    def stop(self, problem: str = "") -> NoReturn:
        """Exits at once, so that no `finally` block or exit handler of the script can save."""
        self.result.problem = problem
        self.result.is_finished = True
        try:
            self.save_result()
            for child in multiprocessing.active_children():
                child.kill()
            # The launcher may kill the other ranks when this one exits.
            if self.strategies and self.result.steps == self._num_steps:
                self.strategies[-1].extended.group.barrier(lambda: "end tfdist verify")
        finally:
            os._exit(0)

    @contextlib.contextmanager
    def _gathered(self, optimizer: keras.optimizers.Optimizer) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            if self.strategies:
                stack.enter_context(self.strategies[-1].extended.runner.updater.gathered(optimizer))
            yield

    @abc.abstractmethod
    def _check_strategy(self, strategy: tf.distribute.Strategy) -> None:
        """Stops if a model under this strategy would make the comparison meaningless."""

    @abc.abstractmethod
    def _record_initial(self, snapshot: Snapshot) -> None:
        """Handles the weights before the first step."""

    @abc.abstractmethod
    def _record(self, snapshot: Snapshot) -> None:
        """Handles the state after a step."""

    @abc.abstractmethod
    def _record_logs(self, name: str, snapshot: Snapshot) -> None:
        """Handles the results of an evaluation."""


class ReferenceRecorder(Recorder):
    """The recorder in plain Keras, which stores its snapshots."""

    def __init__(self, workspace: Workspace) -> None:
        super().__init__(workspace, REFERENCE, workspace.read_settings().steps)
        self._default_strategy = tf.distribute.get_strategy()
        # A step inside a `tf.function` is noticed only when it has run.
        workspace.write_snapshot(0, {})

    def _check_strategy(self, strategy: tf.distribute.Strategy) -> None:
        if strategy is not self._default_strategy:
            self.stop(f"the model uses {type(strategy).__name__}; use tfdist.distribute() instead.")

    def _record_initial(self, snapshot: Snapshot) -> None:
        self._workspace.write_snapshot(0, snapshot)

    def _record(self, snapshot: Snapshot) -> None:
        for entry in snapshot.values():
            # NaN on both sides would prove nothing.
            if entry.kind is Kind.TRAINABLE and np.any(entry.value != entry.value):
                self.stop(f"{entry.name} is NaN after step {self.result.steps} in plain Keras.")
        self._workspace.write_snapshot(self.result.steps, snapshot)

    def _record_logs(self, name: str, snapshot: Snapshot) -> None:
        self._workspace.write_snapshot(name, snapshot)


class RankRecorder(Recorder):
    """The recorder of a rank, which compares its snapshots with the stored ones.

    Attributes:
        reference: The result in plain Keras.
    """

    def __init__(self, workspace: Workspace) -> None:
        launch = read_launch(os.environ)
        self.reference = workspace.read_result(REFERENCE)
        super().__init__(workspace, launch.rank if launch else 0, self.reference.steps)
        self._num_evaluations = self.reference.evaluations

    def _check_strategy(self, strategy: tf.distribute.Strategy) -> None:
        if strategy not in self.strategies:
            self.stop(
                "the model is not distributed. Create it after tfdist.distribute(), or in the "
                "strategy's scope."
            )

    def _record_initial(self, snapshot: Snapshot) -> None:
        # The other ranks may get rank 0's weights only in the first step.
        if self._process not in (0, REPEAT):
            return
        # A model may be built before the first step on one side, and in it on the other.
        stored = self._workspace.read_snapshot(0)
        expected = {key: entry for key, entry in stored.items() if key in snapshot}
        self._compare(expected, snapshot, previous={})

    def _record(self, snapshot: Snapshot) -> None:
        has_one_replica = all(strategy.num_replicas_in_sync == 1 for strategy in self.strategies)
        if has_one_replica and self._process != REPEAT:
            self.stop("the step ran on one replica; at least two ranks or devices are needed.")
        expected = self._workspace.read_snapshot(self.result.steps)
        self._compare(expected, snapshot, self._workspace.read_snapshot(self.result.steps - 1))
        self.result.partitioning = list(self._describe_partitioning())
        # Training amplifies rounding errors, so each step starts from the reference's weights.
        self.variables.load_weights(expected)

    def _record_logs(self, name: str, snapshot: Snapshot) -> None:
        if self.result.evaluations <= self.reference.evaluations:
            self._compare(self._workspace.read_snapshot(name), snapshot, previous={})

    def _compare(self, expected: Snapshot, actual: Snapshot, previous: Snapshot) -> None:
        if self.result.differences:
            return
        self.result.differences = compare(expected, actual, previous, self._tolerance())
        self.result.differing_step = self.result.steps
        self.result.num_compared = max(self.result.num_compared, len(expected))

    def _tolerance(self) -> Tolerance:
        settings = self._workspace.read_settings()
        default = HALF_PRECISION if self.variables.has_half_precision else Tolerance()
        rtol = default.rtol if settings.rtol is None else settings.rtol
        return Tolerance(rtol, settings.atol, default.floor)

    def _describe_partitioning(self) -> Iterator[str]:
        """Yields the mode, the replicated work and the gathers of each traced step."""
        reports = []
        for strategy in self.strategies:
            for report in strategy.extended.runner.partitioning.reports:
                if report not in reports:  # a step may be traced several times
                    reports.append(report)

        for report in reports:
            yield (
                f"{report.name}: {report.mode}; replicated work: "
                f"{1 - report.sharded_fraction:.0%}; gathers: {len(report.gathers)}"
            )
            if report.reason:
                yield f"  reason: {report.reason}"
            for gather in report.gathers:
                yield f"  gather: {gather}"


class RepeatRecorder(RankRecorder):
    """The recorder of a second run in plain Keras, which compares as a rank does."""

    def __init__(self, workspace: Workspace) -> None:
        super().__init__(workspace)
        self._process = REPEAT

    def _check_strategy(self, strategy: tf.distribute.Strategy) -> None:
        """Accepts any strategy, since the first run has checked it."""
