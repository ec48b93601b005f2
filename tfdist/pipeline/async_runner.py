"""The runner of the asynchronous schedules, which alternate forward and backward passes."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist.pipeline.layers.keras_versions import set_step_number, step_number
from tfdist.pipeline.passes import no_minibatches, Passes, State
from tfdist.pipeline.prediction import predict_weights, smoothed_update
from tfdist.pipeline.schedule import active_passes, BACKWARD, count_staleness, FORWARD, one_forward_one_backward, Slot
from tfdist.pipeline.stages import Batch, Stages

Rounds = tuple[tuple[Slot, ...], ...]


class AsyncRunner:
    """Runs "spectrain", "stale" and "stash": several minibatches are in flight, and a stage updates after each backward pass."""

    def __init__(self, stages: Stages, optimizer: keras.optimizers.Optimizer, schedule: str) -> None:
        self._stages, self._optimizer = stages, optimizer
        self._is_stash = schedule == "stash"
        self._staleness = count_staleness(one_forward_one_backward, len(stages))
        self._update = smoothed_update(optimizer) if schedule == "spectrain" else None
        self._compiled: dict[Rounds, Callable[..., State]] = {}
        self.begin()

    def begin(self) -> None:
        """Empties the pipeline, dropping what an interrupted `fit` has left in it."""
        self._number = 0
        self._state = no_minibatches(len(self._stages))

    def train(self, batches: Sequence[Batch]) -> None:
        """Runs one round for each new minibatch."""
        for batch in batches:
            self._stages.check_batch_size(batch)
        self._advance(list(batches), None)

    def finish(self) -> None:
        """Drains the pipeline."""
        if self.minibatches_under_way:
            self._advance([None] * (len(self._stages) - 1), self._number - 1)
        self.begin()

    @property
    def minibatches_under_way(self) -> int:
        return min(self._number, len(self._stages) - 1)

    @property
    def waiting_weight_bytes(self) -> int:
        stashed = {id(w): w for entries in self._state["saved"] for entry in entries for w in entry["weights"]}
        return sum(int(weight.dtype.size * tf.size(weight)) for weight in stashed.values())

    def _advance(self, batches: list[Batch | None], last: int | None) -> None:
        if self._number == 0:
            self._base = step_number(self._optimizer)
        rounds = range(self._number, self._number + len(batches))
        passes = tuple(active_passes(len(self._stages), number, last) for number in rounds)
        if self._stages.neighbors is not None:
            first_own = [each.direction for active in passes for each in active if each.stage == self._stages.own.start]
            self._stages.neighbors.expect(first_own.count(FORWARD), first_own.count(BACKWARD))
        first = self._base + tf.constant(self._number, tf.int64)
        if passes not in self._compiled:  # one function for filling the pipeline, one for the steady state, and so on
            # TensorFlow counts retraces by function, and warns; each partial counts as a function of its own.
            step = functools.partial(self._run, passes)
            self._compiled[passes] = tf.function(step, reduce_retracing=True, autograph=False)
        self._state = self._compiled[passes](self._state, batches, self._base, first)
        self._number += len(batches)

    def _run(self, passes: Rounds, state: State, batches: list[Batch | None], base: tf.Tensor, first: tf.Tensor) -> State:
        return self._stages.run(lambda: self._rounds(passes, state, batches, base, first))

    def _rounds(self, passes: Rounds, state: State, batches: list[Batch | None], base: tf.Tensor, first: tf.Tensor) -> State:
        """Traces several rounds, so that a stage may start the next while others are still in this one."""
        state = {name: [list(queue) for queue in queues] for name, queues in state.items()}
        running, own, last = Passes(self._stages, state), self._stages.own, len(self._stages) - 1
        for number, ((batch, share), active) in enumerate(zip(self._stages.shard(batches), passes, strict=True)):
            if batch is not None:
                running.enter(batch, share)
            for each in active:
                if each.stage in own:
                    # The optimizer's step count must be that of the stage: Adam's bias correction reads it.
                    self._pass(running, each, tf.maximum(first + number - self._updated_after(each), base))
            if last not in own and any(each.stage == last and each.direction == FORWARD for each in active):
                with running.after_last(own.start):  # once for each loss, which may all-reduce its divisor
                    self._stages.update_metrics_empty()
        self._stages.average_statistics()
        return state

    def _updated_after(self, each: Slot) -> int:
        """How many rounds older than this one the first minibatch is that has not yet updated the stage."""
        update_clock = 2 * len(self._stages) - 1 - each.stage  # of minibatch 0
        return (update_clock - each.clock % 2) // 2

    def _pass(self, running: Passes, each: Slot, updates: tf.Tensor) -> None:
        k = each.stage
        if each.direction == FORWARD:
            weights = self._weights(k, self._staleness.forward[k], updates)
            running.forward(k, weights, weights if self._is_stash else ())
            return
        gradients = running.backward(k, () if self._is_stash else self._weights(k, self._staleness.backward[k], updates))
        with self._stages.device(k):
            self._stages.apply(gradients, self._stages.variables[k], updates)

    def _weights(self, k: int, steps: int, updates: tf.Tensor) -> list[tf.Tensor]:
        weights = self._stages.read(k)
        if self._update is None:
            return weights
        set_step_number(self._optimizer, updates)
        with self._stages.device(k):
            return predict_weights(weights, [self._update(variable) for variable in self._stages.variables[k]], steps)
