"""The runner of the asynchronous schedules, which alternate forward and backward passes."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import unwrap
from tfdist.compatibility import Feature
from tfdist.data.batches import count_samples
from tfdist.pipeline.counters import Counters
from tfdist.pipeline.in_flight import InFlight
from tfdist.pipeline.passes import no_minibatches, Passes, State
from tfdist.pipeline.prediction import predict_weights, smoothed_update
from tfdist.pipeline.schedule import (
    BACKWARD,
    batches_applied,
    count_staleness,
    FORWARD,
    one_forward_one_backward,
    Pass,
    step_passes,
)
from tfdist.pipeline.stages import Batch, shard_of, Stages
from tfdist.step.runner import runner_of

Rounds = tuple[tuple[Pass, ...], ...]


class AsyncRunner:
    """The runner of the "spectrain", "stale" and "stash" schedules.

    A stage updates after a batch's last backward pass, while later batches are in flight.
    """

    def __init__(
        self,
        stages: Stages,
        optimizer: keras.optimizers.Optimizer,
        microbatches: int,
        schedule: str,
    ) -> None:
        stages.check_losses(microbatches)
        self._stages = stages
        self._counters = Counters(optimizer)
        self._count = microbatches
        self._optimizer = optimizer
        self._is_stash = schedule == "stash"
        self._accumulates = microbatches > 1 or self._counters.accumulates
        self._staleness = count_staleness(one_forward_one_backward, len(stages))
        self._update = smoothed_update(optimizer) if schedule == "spectrain" else None
        self._compiled: dict[Rounds, Callable[..., State]] = {}
        self._in_flight = InFlight(no_minibatches(len(stages)) | {"samples": [[]]})
        self.begin()

    def begin(self) -> None:
        """Empties the pipeline, dropping what an interrupted `fit` has left in it."""
        self._number = 0
        self._in_flight.clear()

    def train(self, batches: Sequence[Batch]) -> None:
        """Runs one round for each micro-batch of the new batches."""
        for batch in batches:
            self._stages.check_batch_size(batch, self._count, name="async_microbatches")
            self._stages.check_statistics(batch)
        self._advance(list(batches))

    def finish(self) -> None:
        """Drains the pipeline."""
        if self.minibatches_under_way:
            self._advance([])
        self.begin()

    @property
    def minibatches_under_way(self) -> int:
        return min(self._number, math.ceil((len(self._stages) - 1) / self._count))

    @property
    def loss_lag(self) -> float:
        """How many batches have entered the pipeline, but have not reached the loss yet."""
        return min(self._number, (len(self._stages) - 1) // 2 / self._count)

    @property
    def waiting_weight_bytes(self) -> int:
        if not self._is_stash:
            return 0

        # Micro-batches between the same two updates share one version of the weights.
        versions = {}
        for k, entries in enumerate(self._in_flight.state["saved"]):
            oldest = self._number * self._count - k // 2 - len(entries)
            for number, entry in enumerate(entries, oldest):
                applied = batches_applied(len(self._stages), self._count, k, number)
                versions[k, applied] = entry["weights"]

        total = 0
        for weights in versions.values():
            total += sum(weight.dtype.size * weight.shape.num_elements() for weight in weights)
        return total

    def _advance(self, batches: list[Batch]) -> None:
        if self._number == 0:
            self._start = self._counters.read()
        passes = step_passes(
            len(self._stages), self._count, self.minibatches_under_way, len(batches)
        )
        if self._stages.neighbors is not None:
            first_own = []
            for active in passes:
                for stage_pass in active:
                    if stage_pass.stage == self._stages.own.start:
                        first_own.append(stage_pass.direction)
            self._stages.neighbors.expect(first_own.count(FORWARD), first_own.count(BACKWARD))
        # One function for filling the pipeline, one for the steady state, and so on.
        if passes not in self._compiled:
            # TensorFlow counts retraces by function, and warns; each partial counts as a function
            # of its own.
            step = functools.partial(self._run, passes)
            self._compiled[passes] = tf.function(step, reduce_retracing=True, autograph=False)
        self._in_flight.advance(
            self._compiled[passes], batches, self._start, tf.constant(self._number, tf.int64)
        )
        self._number += len(batches)

    def _run(
        self, passes: Rounds, state: State, batches: list[Batch], start: tf.Tensor, first: tf.Tensor
    ) -> State:
        return self._stages.run(lambda: self._rounds(passes, state, batches, start, first))

    def _rounds(
        self, passes: Rounds, state: State, batches: list[Batch], start: tf.Tensor, first: tf.Tensor
    ) -> State:
        """Traces several rounds into one graph, so that a stage can run ahead of the others."""
        state = {name: [list(queue) for queue in queues] for name, queues in state.items()}
        stages = self._stages
        running = Passes(self._stages, state)
        shards = self._stages.shard(batches) if batches else []
        own = stages.own
        last = len(stages) - 1
        updates_of = functools.cache(functools.partial(self._updates, start, first))

        @functools.cache
        def weights_of(k: int, applied: int, horizon: int) -> list[tf.Tensor]:
            if self._update is None or not horizon or not stages.variables[k]:
                return stages.read(k)
            steps = self._counters.updates_within(start, first + applied, horizon)
            with stages.device(k):
                return predict_weights(stages.read(k), updates_of(self._update, k, applied), steps)

        # A sync policy weights a gradient by the samples of its batch, which may have entered in an
        # earlier step.
        runner = runner_of(tf.distribute.get_strategy())
        (earlier,) = state["samples"]
        local_step = runner.context.step if runner.group.in_local_step else None
        samples = [*earlier, *(count_samples(batch) for batch, _ in shards)] if local_step else []
        state["samples"] = [samples[max(len(samples) - math.ceil(last / self._count), 0) :]]
        for number, active in enumerate(passes):
            if shards:
                batch, share = shards[number // self._count]
                part = 1.0
                if self._count > 1:
                    batch, part = shard_of(batch, number % self._count, self._count)
                running.enter(batch, share, part)

            for stage_pass in active:
                k = stage_pass.stage
                if k not in own:
                    continue
                is_forward = stage_pass.direction == FORWARD
                weights = []
                if is_forward or not self._is_stash:
                    weights = weights_of(k, stage_pass.applied, self._horizon(stage_pass))
                if is_forward:
                    running.forward(k, weights, weights if self._is_stash else ())
                    continue
                running.backward(k, weights)
                if stage_pass.ends_batch:
                    if local_step:
                        local_step.samples = samples[len(earlier) + stage_pass.batch]
                    with stages.device(k):
                        running.update(
                            [k],
                            functools.partial(self._counters.set, start, first + stage_pass.batch),
                        )
            if last not in own and any(
                stage_pass.stage == last and stage_pass.direction == FORWARD
                for stage_pass in active
            ):
                # A loss may all-reduce its divisor, so ranks without the last stage take part once
                # for each loss.
                with running.after_last(own.start):
                    stages.update_metrics_empty()
        # Callbacks and `start_step` need one answer on all ranks.
        if self._accumulates or runner.sync.has_local_steps:
            self._counters.set(start, first + len(batches))
        stages.average_statistics()
        return state

    def _horizon(self, stage_pass: Pass) -> int:
        """Returns how many batches ahead the weights of a pass are predicted."""
        if self._update is None:
            return 0
        if self._accumulates:  # to those that its gradient will update
            return stage_pass.batch - stage_pass.applied
        if stage_pass.direction == FORWARD:
            return self._staleness.forward[stage_pass.stage]
        return self._staleness.backward[stage_pass.stage]

    def _updates(
        self,
        start: tf.Tensor,
        first: tf.Tensor,
        update: Callable[[tf.Variable], tf.Tensor],
        k: int,
        applied: int,
    ) -> list[tf.Tensor]:
        """Returns, for each variable of stage k, the update that weight prediction assumes repeats.

        With sharded optimizer state this is a collective: all ranks that share it must call it.
        """
        updater = runner_of(tf.distribute.get_strategy()).updater
        self._counters.set(start, first + applied)  # Adam's bias correction reads the step count
        if Feature.SHARDING not in updater.features:
            return list(map(update, self._stages.variables[k]))
        with tf.init_scope():  # this may run before the first update is traced
            updater.release(self._optimizer)
        variables = {id(unwrap(variable)): variable for variable in self._stages.variables[k]}
        return updater.from_owners(
            list(map(unwrap, variables.values())), lambda weight: update(variables[id(weight)])
        )
