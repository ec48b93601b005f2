"""Statistics: the variables that a step writes without the optimizer, such as metrics.

A worker's step starts from values that may be stale by the time it ends. The server merges the
step's changes into its current values.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import tensorflow as tf

from tfdist._compat.variables import first_copy, total_of
from tfdist.state.store import assign
from tfdist.sync.policies.parameter_server.packing import join, split


class Kind(enum.Enum):
    """What a step does to a variable."""

    SUM = enum.auto()
    """The step adds to the variable, as to a metric or to the state of a random generator."""
    LAST = enum.auto()
    """The step overwrites the variable, regardless of its old value."""
    AVERAGE = enum.auto()
    """Each batch normalization call multiplies the variable by the momentum, and adds a term."""


class Statistic(NamedTuple):
    """A variable that steps write.

    Attributes:
        variable: The variable.
        kind: How steps change the variable.
        momentum: For a moving average, its momentum.
        calls: For a moving average, the variable that counts its updates.
    """

    variable: tf.Variable
    kind: Kind
    momentum: float = 1.0
    calls: tf.Variable | None = None


class Statistics:
    """Packs statistics into one array for each kind and dtype.

    Attributes:
        variables: All the variables, in the order in which they are packed.
        specs: The `tf.TensorSpec` of each array.
    """

    def __init__(self, statistics: Sequence[Statistic]) -> None:
        groups: dict[tuple[Kind, tf.DType], list[Statistic]] = {}
        for statistic in statistics:
            groups.setdefault((statistic.kind, statistic.variable.dtype), []).append(statistic)
        self._groups = list(groups.values())
        self.variables = [one.variable for group in self._groups for one in group]
        self.specs = [tf.TensorSpec([None], dtype) for _, dtype in groups]
        # For each variable, its array and its first element there.
        self._places = {
            id(one.variable): (index, int(start))
            for index, group in enumerate(self._groups)
            for one, start in zip(group, np.cumsum([0, *_sizes(group)]), strict=False)
        }
        self._read = tf.function(self.pack_local, autograph=False).get_concrete_function()

    def load(self, packed: Sequence[tf.Tensor]) -> None:
        """Gives this rank's copies the server's values, for a step."""
        for variable, value in zip(self.variables, self._unpack(packed), strict=True):
            first_copy(variable).assign(value, read_value=False)

    def pack_local(self) -> list[tf.Tensor]:
        return self._pack([first_copy(variable) for variable in self.variables])

    def local(self) -> list[np.ndarray]:
        """Returns this rank's current values, packed; after a step, these are its results."""
        return list(map(np.asarray, self._read()))

    def common(self) -> list[np.ndarray]:
        """Returns the packed values that all ranks share between epochs.

        For a metric, that is its sum over all ranks.
        """
        sources = [
            first_copy(variable) if total_of(variable) is None else total_of(variable)
            for variable in self.variables
        ]
        return list(map(np.asarray, self._pack(sources)))

    def assign_common(self, packed: Sequence[np.ndarray]) -> None:
        values = self._unpack(list(map(tf.constant, packed)))
        for variable, value in zip(self.variables, values, strict=True):
            assign(variable, value)

    def merge(
        self, now: Sequence[np.ndarray], then: Sequence[np.ndarray], result: Sequence[np.ndarray]
    ) -> list[np.ndarray]:
        """Merges the statistics of a worker's step into the server's current values, `now`.

        The step started from `then`, and ended with `result`. This returns what the step would have
        ended with if it had started from `now`. For a sum, that is `now + result - then`.
        """

        def decay_of(average: Statistic) -> float:
            index, start = self._places[id(average.calls)]
            return average.momentum ** int(result[index][start] - then[index][start])

        merged = []
        for group, current, old, new in zip(self._groups, now, then, result, strict=True):
            if group[0].kind is Kind.LAST:
                merged.append(new)
                continue
            with np.errstate(invalid="ignore"):  # a loss may be infinite
                if group[0].kind is Kind.SUM:
                    moved = current + (new - old)
                else:
                    decays = np.repeat(list(map(decay_of, group)), _sizes(group))
                    moved = new + (decays * (current - old)).astype(new.dtype)
            merged.append(np.where(current == old, new, moved))
        return merged

    def _pack(self, values: list[tf.Variable]) -> list[tf.Tensor]:
        remaining = iter(values)
        return [
            join([next(remaining) for _ in group], spec.dtype)
            for group, spec in zip(self._groups, self.specs, strict=True)
        ]

    def _unpack(self, packed: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        return [
            value
            for group, flat in zip(self._groups, packed, strict=True)
            for value in split(flat, [one.variable for one in group])
        ]


def _sizes(group: list[Statistic]) -> list[int]:
    return [one.variable.shape.num_elements() for one in group]
