"""Sums by plans."""

import functools
from collections.abc import Callable

import numpy as np

from tfdist.comm.backends.p2p.flow import Flow
from tfdist.comm.backends.p2p.plan_runner import PlanRunner
from tfdist.plans.plan import Plan

_MOST_LENGTHS = 4096
"""How many plans are kept."""


class PlannedAllReduce:
    """Sums arrays over ranks, in place, each length, of elements of so many bytes, by its plan: the same on all ranks."""

    def __init__(self, runner: PlanRunner, make_plan: Callable[[int, int], Plan]) -> None:
        self._runner, self.go_on = runner, runner.go_on
        cache = functools.lru_cache(_MOST_LENGTHS)
        self._part_for = cache(lambda length, itemsize: runner.compile(make_plan(length, itemsize), itemsize))

    def __call__(self, array: np.ndarray) -> np.ndarray:
        """Sums an array of one dimension in place, and returns it."""
        self._runner.run(self._part_for(array.size, array.itemsize), array)
        return array

    def begin(self, array: np.ndarray) -> Flow:
        """The same, but does not wait: `go_on` has to be called until nothing of it is left."""
        return self._runner.begin(self._part_for(array.size, array.itemsize), array)
