"""What sums keep from step to step."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf


class _Variable(NamedTuple):
    value: Any
    is_rest: bool


class ReducerState:
    """Variables that belong to sums, by name; `within` gives those of one of several sums."""

    def __init__(self, parent: ReducerState | None = None, name: str = "") -> None:
        self._name = name
        self.variables: dict[str, _Variable] = {} if parent is None else parent.variables
        self._saved: dict[str, np.ndarray] = {} if parent is None else parent._saved

    def within(self, name: str) -> ReducerState:
        """Those of one sum, which belong to all of them too."""
        return ReducerState(self, f"{self._name}{name}/")

    def variable(self, name: str, make: Callable[[], Any], *, is_rest: bool = False, device: str = "CPU:0") -> Any:
        """A variable, which begins with what was restored, or else with what `make` returns.

        Args:
            name: Its name.
            make: Makes the first value.
            is_rest: Whether it is what this rank has not sent: each rank has its own, and their sum counts. Defaults to `False`: it
                is the same on all ranks.
            device: Where it is. Defaults to "CPU:0".
        """
        name = f"{self._name}{name}"
        if name not in self.variables:
            with tf.init_scope(), tf.device(device):
                first, saved = make(), self._saved.pop(name, None)
                if saved is not None and saved.shape == tuple(first.shape):  # of parts for other hosts nothing is left
                    first = saved
                variable = tf.Variable(first, trainable=False, name="tfdist_reducer_state")
            self.variables[name] = _Variable(variable, is_rest)
        return self.variables[name].value

    def rescale(self, factor: Any) -> None:
        """Multiplies what was not sent, unless by 1; it is in the units of the gradients."""
        rests = [value for name, (value, is_rest) in self.variables.items() if is_rest and name.startswith(self._name)]

        def multiply() -> Any:
            for value in rests:
                value.assign(tf.math.multiply_no_nan(value.read_value(), tf.cast(factor, value.dtype)))  # 0 forgets NaN, too
            return tf.zeros([])

        if rests:
            tf.cond(tf.equal(factor, 1.0), lambda: tf.zeros([]), multiply)

    def restore(self, values: dict[str, np.ndarray]) -> None:
        """Goes on from saved values, also of variables that are not made yet."""
        self._saved.update(values)
        for name, (variable, _) in self.variables.items():
            saved = self._saved.pop(name, None)
            has_fitting = saved is not None and saved.shape == tuple(variable.shape)
            variable.assign(saved if has_fitting else tf.zeros_like(variable))
