"""The forward and backward passes of stages, and the queues between them."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import tensorflow as tf

from tfdist.data.batches import count_samples
from tfdist.pipeline.links import Minibatch
from tfdist.pipeline.stages import Batch, Stages

State = dict[str, list[list[Any]]]


def no_minibatches(stages: int) -> State:
    """Returns the queues of an empty pipeline."""
    return {
        name: [[] for _ in range(stages)]
        for name in ("waiting", "saved", "back", "sums", "factors")
    }


class Passes:
    """Traces the passes of this process's stages.

    `together` is the number of minibatches that share one loss. Each stage has five queues.

    ```
    waiting[k]    the inputs of its next forward passes
    saved[k]      the tensors saved for its backward passes, oldest first
    back[k]       the gradients of its outputs, oldest first
    sums[k]       the gradients of its variables, summed since its last update
    factors[k]    the same for K-FAC's factors
    ```
    """

    def __init__(self, stages: Stages, state: State, together: int = 1) -> None:
        self._stages = stages
        self._state = state
        self._together = together
        self._done: dict[int, list[tf.Operation]] = {}
        self._ended: list[Minibatch] = []

    def after_last(self, k: int) -> AbstractContextManager[None]:
        """Returns a context whose operations run after the last pass that occupied stage k."""
        return tf.control_dependencies(self._done.get(self._busy(k), []))

    def enter(self, batch: Batch, share: tf.Tensor, part: float | tf.Tensor = 1.0) -> None:
        """Queues a minibatch for the first stage."""
        self._state["waiting"][self._stages.own.start].append(
            self._stages.enter(batch, share, part)
        )

    def forward(
        self, k: int, weights: Sequence[tf.Tensor], stashed_weights: Sequence[tf.Tensor] = ()
    ) -> None:
        """Runs the next minibatch through stage k, keeping `stashed_weights` for `backward`."""
        stages = self._stages
        minibatch = self._state["waiting"][k].pop(0)
        if k == stages.own.start and k:
            minibatch = stages.neighbors.receive_forward(minibatch)
        with self.after_last(k):
            minibatch, saved = stages.forward(k, minibatch, weights)
        self._done[self._busy(k)] = [tensor.op for tensor in minibatch["tensors"].values()]
        stashed = list(map(stages.weights.stash, stages.variables[k], stashed_weights))
        self._state["saved"][k].append({"saved": saved, "weights": stashed})
        if stages.factors is not None:
            self._state["saved"][k][-1]["samples"] = count_samples(
                [minibatch["targets"], minibatch["tensors"]]
            )
        if k + 1 == len(stages):
            self._ended.append(minibatch)
            if len(self._ended) == self._together:
                self._state["back"][-1] += self._stages.loss_gradients_together(self._ended)
                self._ended = []
        elif k + 1 in stages.own:
            self._state["waiting"][k + 1].append(minibatch)
        else:
            self._done[self._busy(k)] = [stages.neighbors.send_forward(minibatch)]

    def backward(self, k: int, weights: Sequence[tf.Tensor]) -> None:
        """Runs the oldest minibatch backward through stage k, and accumulates its gradients."""
        stages = self._stages
        entry = self._state["saved"][k].pop(0)
        stashed = list(map(stages.weights.unstash, stages.variables[k], entry["weights"]))
        if k + 1 in stages.own or k + 1 == len(stages):
            back = self._state["back"][k].pop(0)
        else:
            back = stages.neighbors.receive_backward()
        with self.after_last(k):
            back, gradients, calls = stages.backward(k, back, entry["saved"], stashed or weights)
        self._done[self._busy(k)] = [gradient.op for gradient in gradients if gradient is not None]
        if k - 1 in stages.own:
            self._state["back"][k - 1].append(back)
        elif k:
            self._done[self._busy(k)] = [stages.neighbors.send_backward(back)]
        # Added at once, so that at most two sets of gradients exist at a time.
        sums = self._state["sums"][k]
        if sums:
            with stages.device(k):
                gradients = [
                    None if one is None else one + other
                    for one, other in zip(sums, gradients, strict=True)
                ]
        self._state["sums"][k] = gradients
        if stages.factors is not None:
            with stages.device(k):
                total = stages.factors.add(
                    k, calls, entry["samples"], back, *self._state["factors"][k]
                )
            self._state["factors"][k] = [total]

    def update(self, which: Sequence[int], before: Callable[[], None] = lambda: None) -> None:
        """Updates some stages with their summed gradients, and clears the sums.

        See `Stages.apply` for `before`.
        """
        state = self._state
        factors = self._stages.factors
        context: AbstractContextManager[None] = nullcontext()
        if factors is not None:
            context = factors.updating({k: state["factors"][k].pop() for k in which})
        with context:
            gradients = []
            for k in which:
                gradients.extend(state["sums"][k])
            self._stages.apply(which, gradients, before)
        for k in which:
            state["sums"][k] = []

    def _busy(self, k: int) -> int:
        """Returns the key under which the passes of stage k are ordered.

        In a pipeline over ranks, all stages of a rank share one key, so their passes run one after
        another: other ranks are waiting for the rank's first message.
        """
        return k if self._stages.neighbors is None else self._stages.own.start
