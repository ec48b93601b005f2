"""Gives Keras 3's `train_on_batch`, `test_on_batch` and `predict_on_batch` traces of their own."""

from __future__ import annotations

import functools
from collections.abc import Callable

from tfdist._compat.calls import current_call, passes_whole_batch
from tfdist._compat.keras_version import keras
from tfdist.comm.process_group import group_of, is_ours
from tfdist.step.global_batch.batch_sizes import BySize


class _StepFunctions:
    """A step function that calls one of two others, depending on the running Keras method.

    `of_batches` is for methods that pass a whole batch, such as `train_on_batch`. `of_shards` is
    for all other methods, and also answers attribute lookups.
    """

    def __init__(self, of_shards: Callable[..., object], of_batches: Callable[..., object]) -> None:
        self._of_shards = of_shards
        self._of_batches = of_batches

    def __call__(self, *args: object) -> object:
        if passes_whole_batch(current_call()):
            return self._of_batches(*args)
        return self._of_shards(*args)

    def __getattr__(self, name: str) -> object:
        return getattr(object.__getattribute__(self, "_of_shards"), name)


def making_two(make: Callable[..., object], name: str) -> Callable[..., object]:
    """Wraps the method that creates the step function `name`, so that it creates two functions.

    One is for whole batches, which the step has to shard, and the other for the shards of a
    dataset. Keras would use one trace for both if their shapes are equal. Each function is traced
    only if it is called.
    """

    @functools.wraps(make)
    def make_function(self: keras.Model, force: bool = False) -> object:
        strategy = self.distribute_strategy
        exists = getattr(self, name) is not None and not force
        if (
            exists
            or not is_ours(strategy)
            or not group_of(strategy).global_world.has_other_replicas
        ):
            return make(self, force)

        def created() -> Callable[..., object]:
            current = getattr(self, name)
            make(self, True)
            function = getattr(self, name)
            setattr(self, name, current)
            return function

        of_shards = created()
        # The other steps are wrapped within Keras's function, by `calling_directly`.
        if name == "predict_function" and self.steps_per_execution == 1:
            of_shards = BySize(of_shards, created, group_of(strategy))
        setattr(self, name, _StepFunctions(of_shards, created()))
        return None

    return make_function
