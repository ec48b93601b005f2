"""Runs the micro-batches of one batch."""

from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from tfdist.pipeline.layers.keras_versions import step_number
from tfdist.pipeline.passes import no_minibatches, Passes
from tfdist.pipeline.schedule import eager_1f1b, FORWARD, gpipe, Slot
from tfdist.pipeline.stages import Batch, part_of, Stages

PLANS: dict[str, Callable[[int, int], list[Slot]]] = {"gpipe": gpipe, "1f1b": eager_1f1b}
"""The order of passes in a batch, after which all stages are updated."""


class MicrobatchRunner:
    """All micro-batches of a batch forward and backward, and one update of all stages: the plain model's.

    The schedule is one of `PLANS`. With "gpipe", all micro-batches have one loss, that of the batch.
    """

    minibatches_under_way = waiting_weight_bytes = 0

    def __init__(self, stages: Stages, optimizer: Any, microbatches: int, schedule: str) -> None:
        self._stages, self._optimizer, self._count = stages, optimizer, microbatches
        self._slots = stages.order(PLANS[schedule], microbatches)
        self._together = microbatches if schedule == "gpipe" else 1
        self._run = tf.function(lambda batches: stages.run(lambda: self._step(batches)), reduce_retracing=True, autograph=False)

    def train(self, batches: Sequence[Batch]) -> None:
        """A step with each batch."""
        for batch in batches:
            self._stages.check_rows(batch, self._count, are_equal=self._together > 1)
        if self._stages.line is not None:
            self._stages.line.expect(self._count * len(batches), self._count * len(batches))
        self._run(list(batches))

    def begin(self) -> None:
        """Nothing, as `finish`: no batch is left under way."""

    finish = begin

    # In a graph ------------------------------------------------------------------------------------------------------------

    def _step(self, batches: list[Batch]) -> None:
        for batch, share in self._stages.divide(batches):
            self._train(batch, share)
        self._stages.share_statistics()

    def _train(self, batch: Batch, share: Any) -> None:
        stages = self._stages
        passes = Passes(stages, no_minibatches(len(stages)), self._together)
        weights = {k: stages.read(k) for k in stages.own}
        gradients: dict[int, list[Any]] = {}
        for slot in self._slots:
            if slot.direction == FORWARD:
                if slot.stage == stages.own.start:
                    with passes.after_last(slot.stage):  # what the first pass needs comes first
                        rows, part = part_of(batch, slot.minibatch, self._count)
                        passes.enter(rows, share, 1.0 if self._together > 1 else part)
                passes.forward(slot.stage, weights[slot.stage])
            else:
                found = passes.backward(slot.stage, weights[slot.stage])
                gradients[slot.stage] = self._add(slot.stage, gradients.get(slot.stage), found)
        if len(stages) - 1 not in stages.own:
            stages.count_nothing()
        sums = [each for k in stages.own for each in gradients[k]]
        stages.apply(sums, [each for k in stages.own for each in stages.variables[k]], step_number(self._optimizer))

    def _add(self, k: int, total: list[Any] | None, found: list[Any]) -> list[Any]:
        """One after the other, so that no more than two are there at a time."""
        if total is None:
            return found
        with self._stages.device(k):
            return [None if one is None else one + other for one, other in zip(total, found, strict=True)]
