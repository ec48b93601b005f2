"""The optimizer of what ranks have changed in a round."""

import concurrent.futures
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tfdist._compat.optimizers.applying import build
from tfdist._compat.optimizers.learning_rate import has_number_as_rate, rate_variable
from tfdist._compat.variables import optimizer_variables


class Outer:
    """A copy of the user's optimizer, for the weights that all ranks have."""

    def __init__(self, optimizer: Any, start: list[Any]) -> None:
        self._optimizer = without_strategy(lambda: type(optimizer).from_config(optimizer.get_config()))
        self._variables = without_strategy(lambda: [tf.Variable(value) for value in start])

    def fits(self, start: list[Any]) -> bool:
        return [variable.shape for variable in self._variables] == [value.shape for value in start]

    def step(self, start: list[Any], changes: list[Any]) -> list[Any]:
        """Takes a step from these weights; returns those after it."""
        for variable, value in zip(self._variables, start, strict=True):
            variable.assign(value)
        pairs = list(zip(changes, self._variables, strict=True))
        without_strategy(lambda: self._optimizer.apply_gradients(pairs))
        return [tf.identity(variable) for variable in self._variables]

    def slots(self) -> list[Any]:
        without_strategy(lambda: build(self._optimizer, self._variables))
        return slots_of(self._optimizer)


def slots_of(optimizer: Any) -> list[Any]:
    """What an optimizer keeps, but for the learning rate, which callbacks set."""
    rate = rate_variable(optimizer) if has_number_as_rate(optimizer) else None
    return [slot for slot in optimizer_variables(optimizer) if slot is not rate]


def without_strategy(function: Callable[[], Any]) -> Any:
    """Calls it where variables are plain ones, whatever a program is written under: threads enter strategies for themselves."""
    with concurrent.futures.ThreadPoolExecutor(1) as thread:
        return thread.submit(function).result()
