"""The state that reducers keep from step to step, such as residuals."""

from __future__ import annotations

import contextlib
import zlib
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
import tensorflow as tf
from tensorflow.python.ops.resource_variable_ops import ResourceVariable

from tfdist._compat.variables import internal
from tfdist.xla.placement import short_name

VARIABLE_NAME = "tfdist_reducer_state"
_LOCAL = "local: "


class _Variable(NamedTuple):
    value: tf.Variable
    is_residual: bool


class ReducerState:
    """Named variables of reducers, in nested scopes."""

    def __init__(self, parent: ReducerState | None = None, name: str = "") -> None:
        self.name = name
        self.variables: dict[str, _Variable] = {} if parent is None else parent.variables
        self._saved: dict[str, np.ndarray] = {} if parent is None else parent._saved

    def within(self, name: str) -> ReducerState:
        """Returns a nested scope, whose variables also belong to this one."""
        return ReducerState(self, f"{self.name}{name}/")

    def local(self, name: str, layout: Sequence[int] | None) -> ReducerState:
        """Returns a nested scope whose variables other ranks need not have.

        Its variables are valid only for this rank, and only with this `layout` of ranks.
        """
        return self.within(f"{_LOCAL}{name} {zlib.crc32(repr(layout).encode()):08x}")

    def variable(
        self,
        name: str,
        initializer: Callable[[], tf.Tensor],
        *,
        is_residual: bool = False,
        device: str = "CPU:0",
        shape: Sequence[int] | None = None,
    ) -> tf.Variable:
        """Returns a variable, creating it if it is missing or has another `shape`.

        A new variable takes its restored value, or else that of `initializer`.

        A residual is the part of a gradient that this rank has not sent yet. Residuals differ by
        rank, and only their sum matters. Other variables are equal on all ranks.
        """
        name = f"{self.name}{name}"
        existing = self.variables.get(name)
        if existing is None or not existing.value.shape.is_compatible_with(shape):
            with tf.init_scope(), tf.device(device), _only_on(device):
                initial = initializer()
                saved = self._saved.pop(name, None)
                # Shards for another number of hosts are dropped.
                if saved is not None and saved.shape == tuple(initial.shape):
                    initial = saved
                # A strategy expects the same variables on all ranks.
                variable_class = ResourceVariable if is_local(name) else tf.Variable
                variable = variable_class(initial, trainable=False, name=VARIABLE_NAME)
            self.variables[name] = _Variable(internal(variable), is_residual)
        return self.variables[name].value

    def renumber_saved(self, number: int) -> None:
        """Renumbers the unused saved scopes, so that the earliest of them gets `number`.

        Scopes are numbered by the all-reduces of a step, and the release that saved them may have
        run other all-reduces.
        """
        parts = [name.partition("/") for name in self._saved]
        used = {name.partition("/")[0] for name in self.variables}
        numbered = [(int(n), rest) for n, _, rest in parts if n.isdigit() and n not in used]
        if not numbered or str(number) in used:
            return
        shift = number - min(numbered)[0]
        moved = {
            f"{old + shift}/{rest}": self._saved.pop(f"{old}/{rest}") for old, rest in numbered
        }
        self._saved.update(moved)

    def rescale(self, factor: float | tf.Tensor) -> None:
        """Multiplies the residuals, which are in the units of the gradients.

        A factor of 1 costs nothing.
        """
        residuals = [
            value
            for name, (value, is_residual) in self.variables.items()
            if is_residual and name.startswith(self.name)
        ]

        def multiply() -> tf.Tensor:
            for value in residuals:
                # A factor of 0 also clears NaN.
                value.assign(
                    tf.math.multiply_no_nan(value.read_value(), tf.cast(factor, value.dtype))
                )
            return tf.zeros([])

        if residuals:
            tf.cond(tf.equal(factor, 1.0), lambda: tf.zeros([]), multiply)

    def restore(self, values: dict[str, np.ndarray]) -> None:
        """Loads saved values, also for variables that do not exist yet.

        An existing variable without a saved value of its shape is set to zero.
        """
        self._saved.update(values)
        for name, (variable, _) in self.variables.items():
            saved = self._saved.pop(name, None)
            fits = saved is not None and saved.shape == tuple(variable.shape)
            variable.assign(saved if fits else tf.zeros_like(variable))


def is_local(name: str) -> bool:
    """Returns whether a variable is in a scope of `ReducerState.local`."""
    return _LOCAL in name


def _only_on(device: str) -> contextlib.AbstractContextManager[None]:
    """Keeps our strategy from mirroring a variable that one replica's device uses."""
    extended = tf.distribute.get_strategy().extended
    is_replica = hasattr(extended, "placing_on") and short_name(device) in map(
        short_name, extended.worker_devices
    )
    if is_replica:
        return extended.placing_on(device)
    return contextlib.nullcontext()
