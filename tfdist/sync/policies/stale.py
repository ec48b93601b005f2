"""Gradients that arrive some steps later."""

import collections
import concurrent.futures
import time
import zlib
from collections.abc import Mapping
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist._compat.variables import first_copy, unwrap
from tfdist.step.runner import StepRunner
from tfdist.sync.policies.base import LocalStepPolicy
from tfdist.sync.policies.packing import BeginSum, pack, pack_by_rows, Sent, unpack


class StaleGradients(LocalStepPolicy):
    """Begins the sum of a step's gradients, and hands the optimizer that of some steps before; see `BoundedStaleness`."""

    def __init__(self, sync: Any, runner: StepRunner, begin_sum: BeginSum) -> None:
        super().__init__(sync, runner)
        self._begin_sum, self.staleness = begin_sum, sync.staleness
        self._sent: dict[int, collections.deque[Sent]] = {}
        self._mean_squares: dict[int, np.ndarray | None] = {}

    def on_fit_begin(self, arguments: dict[str, Any]) -> None:
        super().on_fit_begin(arguments)
        self._sent, self._mean_squares = {}, {}

    def exchange(self, gradients: list[Any], variables: list[Any], rows: Any) -> list[Any]:
        packed = pack_by_rows(gradients, rows)
        weights = pack([first_copy(variable) for variable in variables]) if self._sync.compensation == "delay" else tf.zeros([0])
        number = self._runner.context.step.num_reductions if self._runner.context.step else 0

        def exchange(*arrays: np.ndarray) -> np.ndarray:
            return self._exchange_later(number, *map(np.array, arrays))

        return unpack(tf.numpy_function(exchange, [packed, weights], tf.float32, name="tfdist_delay"), gradients)

    def _exchange_later(self, number: int, packed: np.ndarray, weights: np.ndarray) -> np.ndarray:
        self.handed_bytes += packed.nbytes
        sent = self._sent.setdefault(number, collections.deque())
        sent.append(Sent(self._begin_sum(packed), weights))
        if len(sent) <= self._sync.staleness:
            return np.zeros(len(packed) - 1, np.float32)
        arrived, begun_s = sent.popleft(), time.perf_counter()
        total = arrived.sums.result()
        self.exchanges += 1
        self.exchange_s += time.perf_counter() - begun_s
        mean, before = total[:-1] / total[-1], self._mean_squares.get(number)
        gradient, self._mean_squares[number] = self._sync.correct(mean, weights, arrived.weights, before)
        return gradient

    def end_epoch(self) -> None:
        super().end_epoch()
        # These are equal as long as all gradients go through `exchange`; nothing else brings ranks together.
        mark = 0
        for weight in self._model.trainable_weights:
            mark = zlib.crc32(first_copy(unwrap(weight)).numpy().tobytes(), mark)
        marks = self._group.all_gather_stacked(np.array([mark])).ravel().tolist()
        if len(set(marks)) > 1:
            raise ValueError(
                "With BoundedStaleness, gradients must reach an optimizer unsummed, since it gets those of all ranks later: this "
                f"model's `train_step` sums them itself, and ranks train apart. Received: weights with the marks {marks}."
            )

    def state_dict(self, model: Any) -> dict[str, np.ndarray]:
        on_the_way = [(f"{number}.{index}", each) for number, sent in self._sent.items() for index, each in enumerate(sent)]
        saved = {f"sent{place}": each.sums.result() for place, each in on_the_way}
        saved |= {f"then{place}": each.weights for place, each in on_the_way}
        saved |= {f"square{number}": each for number, each in self._mean_squares.items() if each is not None}
        return {**super().state_dict(model), **saved}

    def _restore(self, model: Any, saved: Mapping[str, np.ndarray]) -> None:
        super()._restore(model, saved)
        self._mean_squares = {int(name[6:]): value for name, value in saved.items() if name.startswith("square")}
        self._sent = {}
        places = [name.removeprefix("sent") for name in saved if name.startswith("sent")]
        for name in sorted(places, key=lambda place: int(place.partition(".")[2])):
            future = concurrent.futures.Future[np.ndarray]()
            future.set_result(saved[f"sent{name}"])
            of_sum = self._sent.setdefault(int(name.partition(".")[0]), collections.deque())
            of_sum.append(Sent(future, saved[f"then{name}"]))
            if len(of_sum) > self._sync.staleness:  # it was larger then
                of_sum.popleft()
