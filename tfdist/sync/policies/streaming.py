"""Parts of a model that are on their way while steps go on."""

import concurrent.futures
import time
from collections.abc import Mapping
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist._compat.variables import first_copy
from tfdist.comm.backends.subgroup import Subgroup
from tfdist.plans.fragments import count_turns, plan_fragments
from tfdist.state.store import assign
from tfdist.step.runner import StepRunner
from tfdist.sync.policies.base import LocalStepPolicy
from tfdist.sync.policies.packing import BeginSum, pack, pack_by_rows, Sent, unpack
from tfdist.sync.policies.periodic import PeriodicAveraging


class StreamingRounds(PeriodicAveraging):
    """Sends a part of the model, and takes its sum when the next part is sent; see `fragments` of `LocalSGD`."""

    _changes, _apply = LocalStepPolicy._changes, LocalStepPolicy._apply  # nothing is left for the end of a round

    def __init__(self, sync: Any, runner: StepRunner, begin_sum: BeginSum, inside: Subgroup | None) -> None:
        super().__init__(sync, runner, inside=inside)
        self._begin_sum = begin_sum
        self._fragments: list[slice] = []
        self._sent: Sent | None = None
        self._turns = 0
        self._before: list[tuple[int, int]] = []
        """At how many steps and rows each fragment was sent last."""

    def on_fit_begin(self, arguments: dict[str, Any]) -> None:
        super().on_fit_begin(arguments)
        self._sent = None

    def _after_steps(self) -> None:
        while self._turns < count_turns(self.steps, self._sync.every_steps, len(self._fragments)):
            self._send(self._turns % len(self._fragments))
            self._turns += 1

    def _exchange_all(self) -> None:
        for index in range(len(self._fragments)):
            self._send(index)
        self._take()
        super()._exchange_all()
        self._begin_turns()

    def state_dict(self, model: Any) -> dict[str, np.ndarray]:
        saved = {
            **super().state_dict(model),
            "before": self._group.all_gather_stacked(np.array(self._before)),
            "turns": np.array(self._turns),
        }
        if self._sent is not None:
            weights = self._group.all_gather_stacked(self._sent.weights)
            saved |= {"sent": np.array(self._sent.place), "sums": self._sent.sums.result(), "weights": weights}
        return saved

    def _restore(self, model: Any, saved: Mapping[str, np.ndarray]) -> None:
        super()._restore(model, saved)
        if not self.steps:
            return
        self._turns, rank = int(saved["turns"]), self._group.rank
        self._before = [(int(steps), int(rows)) for steps, rows in saved["before"][rank]]
        if "sent" in saved:
            future = concurrent.futures.Future[np.ndarray]()
            future.set_result(saved["sums"])
            self._sent = Sent(future, saved["weights"][rank], int(saved["sent"]))

    def _begin(self, model: Any) -> None:
        self._fragments = plan_fragments([weight.shape.num_elements() for weight in model.trainable_weights], self._sync.fragments)
        self._begin_turns()
        super()._begin(model)

    def _begin_turns(self) -> None:
        self._before, self._turns = [(0, 0)] * len(self._fragments), 0

    def _parts(self) -> list[slice]:
        return self._fragments

    def _send(self, index: int) -> None:
        """Takes what is on its way, and sends the next fragment unless nothing has changed in it."""
        self._take()
        (steps, rows), now = self._before[index], (self.steps, self.rows)
        if steps == now[0]:
            return
        part, weight = self._fragments[index], now[1] - rows
        weights = pack([first_copy(variable) for variable in self._weights[part]])
        packed = pack_by_rows([pack(self._start[part]) - weights], weight).numpy()
        self._before[index] = now
        self.exchanges += 1
        self.handed_bytes += packed.nbytes
        self._sent = Sent(self._begin_sum(packed), weights.numpy(), index)

    def _take(self) -> None:
        """Goes on from what all ranks have, and what this one has changed since it was sent."""
        if self._sent is None:
            return
        begun_s = time.perf_counter()
        (sums, sent, index), self._sent = self._sent, None
        total = sums.result()
        self.exchange_s += time.perf_counter() - begun_s
        part = self._fragments[index]
        mean = total[:-1] / max(total[-1], 1)
        changes, before = (unpack(tf.constant(packed), self._start[part]) for packed in (mean, sent))
        self._start[part] = self._go_on(index, changes)
        for variable, weight, value in zip(self._weights[part], before, self._start[part], strict=True):
            assign(variable, value + (first_copy(variable) - weight))
