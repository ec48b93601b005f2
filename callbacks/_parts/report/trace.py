"""Records a trace of some steps with TensorFlow's profiler."""

import logging
import pathlib

import tensorflow as tf

from tfdist.errors import InvalidArgumentError

_log = logging.getLogger(__name__)


def traced_steps(profile_batch: int | tuple[int, int]) -> range:
    """Returns the steps that `profile_batch` selects, counted from 1.

    Example:
        >>> [list(traced_steps(value)) for value in (0, 5, (2, 4))]
        [[], [5], [2, 3, 4]]
    """
    ends = tuple(profile_batch) if isinstance(profile_batch, tuple | list) else (profile_batch,) * 2
    if len(ends) == 2 and all(type(end) is int for end in ends):
        if 1 <= ends[0] <= ends[1]:
            return range(ends[0], ends[1] + 1)
        if profile_batch == 0:
            return range(0)
    raise InvalidArgumentError(
        "`profile_batch` must be a step counted from 1, a pair of the first and the last step, "
        "or 0 for no trace.",
        profile_batch=profile_batch,
    )


class Trace:
    """Runs the profiler during some steps of one `fit`."""

    def __init__(self, steps: range) -> None:
        self._steps = steps
        self._steps_done = 0
        self._is_pending = bool(steps)
        self._is_running = False

    def is_due(self, steps_per_execution: int) -> bool:
        """Returns whether the execution that begins has the first step to trace."""
        return self._is_pending and self._steps_done + steps_per_execution >= self._steps.start

    def start(self, folder: pathlib.Path) -> None:
        self._is_pending = False
        try:
            tf.profiler.experimental.start(str(folder))
        except tf.errors.AlreadyExistsError:
            _log.warning("`profile_batch` writes no trace, since another profiler is running.")
        else:
            self._is_running = True

    def end_step(self, steps: int) -> None:
        self._steps_done += steps
        if self._is_running and self._steps_done >= self._steps[-1]:
            self.stop()

    def stop(self) -> None:
        """Writes the trace, if one is being recorded."""
        if self._is_running:
            self._is_running = False
            tf.profiler.experimental.stop()

    def end_training(self) -> None:
        """Stops the profiler, and warns if `fit` has ended before the first step to trace."""
        if self._is_pending:
            _log.warning(
                "`profile_batch` writes no trace: it begins at step %d, and `fit` took %d.",
                self._steps.start,
                self._steps_done,
            )
        self.stop()
