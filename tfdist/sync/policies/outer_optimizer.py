"""The outer optimizer, which takes the mean change of the weights in a round as its gradient."""

from __future__ import annotations

import concurrent.futures
from collections.abc import Callable
from typing import TypeVar

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.applying import build
from tfdist._compat.optimizers.learning_rate import has_rate_variable, rate_variable
from tfdist._compat.variables import optimizer_variables

_Result = TypeVar("_Result")


class OuterOptimizer:
    """A copy of the user's optimizer, outside of any strategy."""

    def __init__(self, optimizer: keras.optimizers.Optimizer, start: list[tf.Tensor]) -> None:
        self._optimizer = without_strategy(lambda: type(optimizer).from_config(optimizer.get_config()))
        self._variables = without_strategy(lambda: [tf.Variable(value) for value in start])

    def fits(self, start: list[tf.Tensor]) -> bool:
        return [variable.shape for variable in self._variables] == [value.shape for value in start]

    def step(self, start: list[tf.Tensor], deltas: list[tf.Tensor]) -> list[tf.Tensor]:
        """Takes a step from these weights; returns those after it."""
        for variable, value in zip(self._variables, start, strict=True):
            variable.assign(value)
        pairs = list(zip(deltas, self._variables, strict=True))
        without_strategy(lambda: self._optimizer.apply_gradients(pairs))
        return [tf.identity(variable) for variable in self._variables]

    def state(self) -> list[tf.Variable]:
        without_strategy(lambda: build(self._optimizer, self._variables))
        return optimizer_state(self._optimizer)


def optimizer_state(optimizer: keras.optimizers.Optimizer) -> list[tf.Variable]:
    """An optimizer's variables without the learning rate, which callbacks set."""
    rate = rate_variable(optimizer) if has_rate_variable(optimizer) else None
    return [slot for slot in optimizer_variables(optimizer) if slot is not rate]


def without_strategy(function: Callable[[], _Result]) -> _Result:
    """Calls a function in a new thread, which is in no strategy's scope, so that it creates plain variables."""
    with concurrent.futures.ThreadPoolExecutor(1) as thread:
        return thread.submit(function).result()
