"""Step timing."""

import math
import statistics
import time
from collections.abc import Mapping

from tfdist._compat.keras_version import keras
from tfdist._compat.older_keras import last_step


def steps_taken(first: int, last: int, params: Mapping[str, int | None]) -> int:
    """Returns the number of steps in one execution.

    With `steps_per_execution`, Keras may report a last step past the epoch's end.

    Example:
        >>> steps_taken(8, 11, {"steps": 10})
        2
    """
    return int(min(last + 1, params.get("steps") or math.inf)) - first


class StepTime(keras.callbacks.Callback):
    """Adds the median time of a training step to the logs of each epoch, as `step_time_s`.

    The first step of a `fit` is excluded, since it includes tracing. Put it before callbacks that
    read the logs.

    Example:
        >>> history = model.fit(x, y, epochs=2, verbose=0, callbacks=[StepTime()])
        >>> len(history.history["step_time_s"])
        2
    """

    is_replicated = True  # a joining worker receives its scalar attributes

    def __init__(self) -> None:
        super().__init__()
        self._times_s: list[float] = []
        self._start_s = 0.0
        self._first = 0
        self._first_done = False

    def on_train_begin(self, logs: dict[str, float] | None = None) -> None:
        self._first_done = False

    def on_epoch_begin(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        self._times_s = []

    def on_train_batch_begin(self, batch: int, logs: dict[str, float] | None = None) -> None:
        self._start_s = time.perf_counter()
        self._first = batch

    def on_train_batch_end(self, batch: int, logs: dict[str, float] | None = None) -> None:
        if self._first_done:
            elapsed_s = time.perf_counter() - self._start_s
            steps = steps_taken(self._first, last_step(batch, self.model), self.params)
            self._times_s.append(elapsed_s / steps)
        self._first_done = True

    def on_epoch_end(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        if logs is not None:
            median_s = statistics.median(self._times_s) if self._times_s else float("nan")
            logs["step_time_s"] = median_s
