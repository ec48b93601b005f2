"""Tells the user, once, if training waits for input that `shard_input` could divide among ranks."""

import logging
import time
from collections.abc import Callable, Iterator
from typing import TypeVar

from tfdist.cluster.notice import notice
from tfdist.comm.step_clock import StepClock

_log = logging.getLogger(__name__)
_Value = TypeVar("_Value")
WINDOW_S = 5.0
_MIN_SHARE = 0.2


class InputWait:
    """Measures the fraction of training time that steps spend waiting for their batches."""

    def __init__(self) -> None:
        self._clock = StepClock()
        self._elapsed_s = 0.0
        self._waited_s = 0.0
        self._has_reported = False

    def reading(self, read: Callable[[], _Value]) -> _Value:
        return self._clock.reading(read)

    def watching(self, steps: Iterator[_Value], *, skips_first: bool) -> Iterator[_Value]:
        """Yields the steps of an epoch, and times each.

        `skips_first` leaves the first step untimed, since the first step of a `fit` traces the
        model and fills the input's buffers.
        """
        clock = self._clock
        for number, step in enumerate(steps):
            if self._has_reported or (skips_first and number == 0):
                yield step
                continue
            before_s = clock.input_s
            start_s = time.perf_counter()
            yield step
            self._record(clock.input_s - before_s, time.perf_counter() - start_s)

    def _record(self, waited_s: float, elapsed_s: float) -> None:
        self._waited_s += waited_s
        self._elapsed_s += elapsed_s
        if self._elapsed_s < WINDOW_S:
            return
        share = self._waited_s / self._elapsed_s
        self._waited_s = self._elapsed_s = 0.0
        if share >= _MIN_SHARE:
            self._has_reported = True
            notice(
                _log,
                "Training spends %.0f%% of its time waiting for input, because a rank reads the "
                "whole dataset. With tfdist.distribute(shard_input=True), or tfdist.data.records "
                "for TFRecord files, each rank reads only its share.",
                100 * share,
            )
