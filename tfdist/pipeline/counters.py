"""Optimizer counters for asynchronous stages, each of which is at a different batch."""

from __future__ import annotations

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.capabilities import accumulates, accumulating, batches_of_update
from tfdist._compat.optimizers.learning_rate import count_variable
from tfdist._compat.variables import copies, unwrap
from tfdist.pipeline.layers.training import step_number


class Counters:
    """Sets an optimizer's step count and accumulated batches to match one stage's progress.

    Progress is a number of batches after `start`, a reading of the counters that all stages share.
    """

    def __init__(self, optimizer: keras.optimizers.Optimizer) -> None:
        self._optimizer = optimizer
        self._wrapper = accumulating(optimizer)
        self.accumulates = accumulates(optimizer)

    def read(self) -> tf.Tensor:
        """Reads a `start`: the step count, the accumulated batches and the batches per update."""
        return tf.constant(
            [int(step_number(self._optimizer)), *batches_of_update(self._optimizer)], tf.int64
        )

    def set(self, start: tf.Tensor, batches: tf.Tensor) -> None:
        """Sets the counters to the values that they have `batches` batches after `start`."""
        count, waiting, steps = tf.unstack(start)
        if self._wrapper is None:  # Keras's own accumulation counts batches
            _assign(count_variable(self._optimizer), count + batches)
            return
        position = _position(start, batches)
        _assign(count_variable(self._optimizer), count + position // steps)
        _assign(unwrap(self._wrapper._batch), tf.where(batches > 0, position % steps, waiting))

    def updates_within(
        self, start: tf.Tensor, batches: tf.Tensor, following: int
    ) -> int | tf.Tensor:
        """Counts the updates in the `following` batches after the first `batches`."""
        if not self.accumulates:
            return following
        return (_position(start, batches) % start[2] + following) // start[2]


def _position(start: tf.Tensor, batches: tf.Tensor) -> tf.Tensor:
    """Counts the batches since the last update before `start`.

    If the number of batches per update was lowered below the number already accumulated, the next
    batch causes an update.
    """
    return tf.minimum(start[1], start[2] - 1) + batches


def _assign(counter: tf.Variable, value: tf.Tensor) -> None:
    for copy in copies(counter):
        copy.assign(tf.cast(value, copy.dtype), read_value=False)
