"""Reading and changing the global batch size during `fit`."""

from __future__ import annotations

import math

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.capabilities import accumulating, batches_of_update
from tfdist.data.datasets.chain import ramp_of, static_batch_size
from tfdist.data.transformations import steps_of
from tfdist.errors import UnsupportedError
from tfdist.integration.fit.loop import fit_data, set_steps


def step_batch_size() -> int | None:
    """Returns the global batch size of a step of the running `fit`; None if it is unknown."""
    data = fit_data()
    if isinstance(data.x, tf.data.Dataset):
        return static_batch_size(data.x)
    return data.batch_size


def split_batch(
    samples: int, mode: str, first: tuple[int, int], max_step_size: int | None
) -> tuple[int, int]:
    """Splits an update's samples into (batch size per step, accumulation steps), rounding down.

    `first` is the initial pair. With "data", the batch of a step grows as far as allowed; with
    "accumulate" it stays.

    Example:
        >>> split_batch(96, "data", (32, 1), None), split_batch(96, "data", (32, 1), 40)
        ((96, 1), (32, 3))
        >>> split_batch(100, "accumulate", (32, 1), None)
        (32, 3)
    """
    step_size, steps = first
    if mode == "accumulate":
        return step_size, max(1, samples // step_size)
    if max_step_size is not None:
        steps = max(steps, math.ceil(samples / max(max_step_size, step_size)))
    return samples // steps, steps


class BatchControl:
    """Changes the batch size of the running `fit` according to `split_batch`."""

    def __init__(
        self, optimizer: keras.optimizers.Optimizer, mode: str, max_step_size: int | None
    ) -> None:
        self._mode = mode
        self._max_step_size = max_step_size
        data = fit_data()
        self._dataset = data.x
        self._ramp = ramp_of(data.x) if isinstance(data.x, tf.data.Dataset) else None
        self._accumulation = accumulating(optimizer)
        if mode == "data" and (self._ramp is None or data.has_steps):
            raise UnsupportedError(
                "To increase the batch size, pass `fit` a dataset from tfdist.data.rampable and "
                "omit `steps_per_epoch`, so that "
                'the size changes between epochs; or use mode="accumulate".',
                x=type(data.x).__name__,
                has_steps_per_epoch=data.has_steps,
            )
        if self._accumulation is None and (mode == "accumulate" or max_step_size is not None):
            raise UnsupportedError(
                "To vary the number of accumulated batches, use "
                "tfdist.optimizers.GradientAccumulation(optimizer, 1).",
                optimizer=type(optimizer).__name__,
            )
        first = self._ramp.first if self._ramp is not None else step_batch_size()
        if first is None:
            raise UnsupportedError(
                "The batch size of this dataset is unknown: use tfdist.data.rampable.",
                batch_size=None,
            )
        if self._accumulation is not None:
            steps = self._accumulation.first_steps
        else:
            _, steps = batches_of_update(optimizer)
        self._first = first, steps
        self.first_samples = self.samples = first * steps

    def set(self, samples: int) -> None:
        """Sets the number of samples per update, rounded down to what is possible."""
        step_size, steps = split_batch(samples, self._mode, self._first, self._max_step_size)
        self.samples = step_size * steps
        if self._accumulation is not None:
            self._accumulation.steps.assign(steps)
        if self._mode == "data" and self._ramp is not None:
            self._ramp.size.assign(step_size)

    def begin_epoch(self) -> None:
        """Tells Keras the number of steps of the epoch that starts."""
        if self._mode == "data":
            set_steps(steps_of(self._dataset))
