"""Keeps velocities proportional to the learning rate: Goyal et al. 2017, equation 10.

Keras's SGD computes `v = momentum * v - rate * gradient`, so its velocity holds earlier rates.
Multiplying it by new rate / old rate makes a change apply to the whole update at once.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.learning_rate import create_rescaler, velocities
from tfdist._compat.variables import local_buffers
from tfdist.attached import Field, NotCopied, Record
from tfdist.integration.optimizers.scaled_rate import TOLERANCE


@dataclasses.dataclass(frozen=True)
class _EndOfFit(NotCopied):
    rate: float
    largest_velocity: float  # differs if other state was loaded or trained since


class _OptimizerInfo(Record):
    """An optimizer between two calls of `fit`, of which the next may get new callbacks."""

    end_of_fit = Field[_EndOfFit | None](None)


class MomentumCorrection:
    """The velocities of an optimizer during one `fit`.

    Attributes:
        rate: The learning rate that the velocities are proportional to; None if it is unknown.
    """

    def __init__(self, optimizer: keras.optimizers.Optimizer) -> None:
        self._optimizer = optimizer
        self._previous_fit = _OptimizerInfo.end_of_fit.pop(optimizer, None)
        self._rescale: Callable[[float], None] | None = None
        self.rate: float | None = None

    def continue_at(self, expected_rate: float) -> None:
        """Sets `rate` for velocities that exist before the first step of this `fit`.

        If they are unchanged since the previous `fit`, that `fit`'s last rate applies. Otherwise,
        as when they were loaded from a file, `expected_rate` does.
        """
        end = self._previous_fit
        is_unchanged = end is not None and end.largest_velocity == self._largest_velocity()
        self.rate = end.rate if end and is_unchanged else expected_rate

    def rescale_to(self, rate: float, *, has_stepped: bool = True) -> None:
        if self.rate and not math.isclose(rate, self.rate, rel_tol=TOLERANCE):
            rescale = self._rescale or create_rescaler(velocities(self._optimizer))
            rescale(rate / self.rate)
            if has_stepped:  # the first step may create or shard the velocities
                self._rescale = rescale
        self.rate = rate

    def end_fit(self) -> None:
        if self.rate is not None:
            end = _EndOfFit(self.rate, self._largest_velocity())
            _OptimizerInfo.end_of_fit.put(self._optimizer, end)

    def _largest_velocity(self) -> float:
        buffers = [part for whole in velocities(self._optimizer) for part in local_buffers(whole)]
        return max((float(tf.reduce_max(tf.abs(buffer))) for buffer in buffers), default=0.0)
