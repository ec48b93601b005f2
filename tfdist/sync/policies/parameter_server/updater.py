"""The update phase of a worker's step."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from tfdist._compat.keras_version import keras
from tfdist.comm.process_group import ProcessGroup
from tfdist.step.components import Pairs, Updater

_Result = TypeVar("_Result")


class WorkerUpdater(Updater):
    """Updates no variable in a local step, since the server's reply would replace the result."""

    def __init__(self, group: ProcessGroup) -> None:
        self._group = group

    def update(
        self, optimizer: keras.optimizers.Optimizer, pairs: Pairs, apply: Callable[[Pairs], _Result]
    ) -> _Result:
        return apply([] if self._group.in_local_step else pairs)
