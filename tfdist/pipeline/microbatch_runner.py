"""The runner of the synchronous schedules, which split a batch into micro-batches."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist.pipeline.passes import no_minibatches, Passes
from tfdist.pipeline.schedule import eager_1f1b, FORWARD, gpipe, Slot
from tfdist.pipeline.stages import Batch, shard_of, Stages

PLANS: dict[str, Callable[[int, int], list[Slot]]] = {"gpipe": gpipe, "1f1b": eager_1f1b}
"""The order of passes in a batch, after which all stages are updated."""


class MicrobatchRunner:
    """A runner that updates all stages once after all micro-batches, like the plain model.

    With "gpipe", one loss is computed over the whole batch, which may have any size.
    """

    minibatches_under_way = waiting_weight_bytes = loss_lag = 0

    def __init__(self, stages: Stages, microbatches: int, schedule: str) -> None:
        stages.check_losses(microbatches)
        self._stages = stages
        self._count = microbatches
        self._slots = stages.order(PLANS[schedule], microbatches)
        self._has_one_loss = schedule == "gpipe"
        self._together = microbatches if self._has_one_loss else 1
        self._run = tf.function(
            lambda batches: stages.run(lambda: self._step(batches)),
            reduce_retracing=True,
            autograph=False,
        )

    def train(self, batches: Sequence[Batch]) -> None:
        """Takes one step for each batch."""
        if not self._has_one_loss:
            for batch in batches:
                self._stages.check_batch_size(batch, self._count)
        if self._stages.neighbors is not None:
            self._stages.neighbors.expect(self._count * len(batches), self._count * len(batches))
        self._run(list(batches))

    def begin(self) -> None:
        """Does nothing, like `finish`: no batch stays in flight."""

    finish = begin

    def _step(self, batches: list[Batch]) -> None:
        for batch, share in self._stages.shard(batches):
            with self._stages.unless_empty(share):
                self._train(batch, share)
        self._stages.average_statistics()

    def _train(self, batch: Batch, share: tf.Tensor) -> None:
        stages = self._stages
        passes = Passes(stages, no_minibatches(len(stages)), self._together)
        weights = {k: stages.read(k) for k in stages.own}
        for slot in self._slots:
            if slot.direction == FORWARD:
                if slot.stage == stages.own.start:
                    # Slicing later micro-batches could delay the first pass, so each slice waits
                    # for the stage's previous pass.
                    with passes.after_last(slot.stage):
                        microbatch, part = shard_of(batch, slot.minibatch, self._count)
                        passes.enter(microbatch, share, part)
                passes.forward(slot.stage, weights[slot.stage])
            else:
                # Once for each loss, before this rank waits for its gradients: a masked loss
                # all-reduces its divisor.
                if slot.stage + 1 == stages.own.stop < len(stages) and (
                    self._together == 1 or slot.minibatch == 0
                ):
                    with passes.after_last(slot.stage):
                        stages.update_metrics_empty()
                passes.backward(slot.stage, weights[slot.stage])
        passes.update(stages.own)
