"""All-reduce by plans."""

import functools
from collections.abc import Callable

import numpy as np

from tfdist.comm.backends.p2p.flow import Flow
from tfdist.comm.backends.p2p.plan_runner import PlanRunner
from tfdist.plans.plan import Plan

_MAX_CACHED_PLANS = 4096


class PlannedAllReduce:
    """All-reduces arrays in place by `make_plan(length, itemsize)`, which must be the same on all ranks."""

    def __init__(self, runner: PlanRunner, make_plan: Callable[[int, int], Plan]) -> None:
        self._runner, self.progress = runner, runner.progress
        cache = functools.lru_cache(_MAX_CACHED_PLANS)
        self._schedule_for = cache(lambda length, itemsize: runner.compile(make_plan(length, itemsize), itemsize))

    def __call__(self, array: np.ndarray) -> np.ndarray:
        """All-reduces a 1-D array in place, and returns it."""
        self._runner.run(self._schedule_for(array.size, array.itemsize), array)
        return array

    def begin(self, array: np.ndarray) -> Flow:
        """Starts an all-reduce without blocking: call `progress` until the flow has no messages left."""
        return self._runner.begin(self._schedule_for(array.size, array.itemsize), array)
