"""Records what a rank assigns between steps, which the other ranks may not have assigned."""

from __future__ import annotations

import re
import weakref
from collections.abc import Iterable, Mapping

import numpy as np
import tensorflow as tf

from tfdist._compat.variable_info import VariableInfo
from tfdist._compat.variables import first_copy, total_of
from tfdist.attached import Field, Record
from tfdist.comm.process_group import ProcessGroup
from tfdist.state.chunks import view_of
from tfdist.state.store import replicated

_COMPARED_ELEMENTS = 1024


class _SharingInfo(Record):
    """Whether all ranks are known to have a variable."""

    is_shared = Field[bool](False)


class Assignments:
    """The variables that this rank has assigned since the ranks last compared them.

    No method communicates. The barrier of the next step does the comparison.
    """

    def __init__(self, group: ProcessGroup) -> None:
        self._group = group
        self._metrics = weakref.WeakValueDictionary[int, tf.Variable]()
        self._variables = weakref.WeakValueDictionary[int, tf.Variable]()
        self._values: dict[int, np.ndarray | None] = {}

    def record(self, variable: tf.Variable) -> None:
        """Notes an assignment that has just happened."""
        if not self._is_tracking or not tf.executing_eagerly():
            return
        if total_of(variable) is not None:
            self._metrics[id(variable)] = variable
        elif _must_be_equal(variable):
            # The next step may write the variable while its barrier runs, so it is read now.
            self._variables[id(variable)] = variable
            self._values[id(variable)] = _first_elements(variable)

    def record_updates(self, weights: Iterable[tf.Variable]) -> None:
        """Notes that an optimizer is about to update weights outside of a step."""
        if self._is_tracking:
            for weight in filter(_must_be_equal, weights):
                self._variables[id(weight)] = weight
                self._values[id(weight)] = None

    def mark_equal(self, variables: Iterable[tf.Variable]) -> None:
        """Notes that all ranks have these variables, and are about to get rank 0's values."""
        for variable in variables:
            _SharingInfo(variable).is_shared = True
            for recorded in (self._metrics, self._variables, self._values):
                recorded.pop(id(variable), None)

    def take_metrics(self, variables: Mapping[int, tf.Variable]) -> list[int]:
        """Returns the keys of those that were assigned, and forgets that they were."""
        if not self._metrics:
            return []
        return [
            key for key, one in variables.items() if self._metrics.pop(id(one), None) is not None
        ]

    def values(self) -> list[tuple[str, np.ndarray]]:
        """Returns the name and the first elements of each other variable that was assigned."""
        named = []
        for key, variable in list(self._variables.items()):
            value = self._values[key]
            if value is None:
                value = _first_elements(variable)
            named.append((portable_name(variable), value))
        return named

    def clear_values(self) -> None:
        """Forgets those variables, once they are known to be equal on all ranks."""
        self._variables.clear()
        self._values.clear()

    @property
    def _is_tracking(self) -> bool:
        world = self._group.global_world
        # A worker that joins has run other parts of the script than the rest.
        return world.size > 1 and not world.is_elastic


def _must_be_equal(variable: tf.Variable) -> bool:
    # Ranks may draw other random numbers, as when only rank 0 generates samples.
    is_seed = "seed_generator_state" in variable.name
    if is_seed or variable.dtype.is_complex or not _SharingInfo(variable).is_shared:
        return False
    return bool(replicated([variable]))


def _first_elements(variable: tf.Variable) -> np.ndarray:
    value = view_of(first_copy(variable))
    if value.shape.num_elements() > _COMPARED_ELEMENTS:
        with tf.device(value.device):
            value = tf.reshape(value, [-1])[:_COMPARED_ELEMENTS]
    return np.asarray(value.numpy())


def portable_name(variable: tf.Variable) -> str:
    """Returns a name that is equal on all ranks.

    Keras numbers layers as it creates them, and 3.15 loads a model without its own scope.
    """
    name = re.sub(r"_\d+", "", variable.name)
    # The name of a slot holds the full path of its weight.
    is_slot = VariableInfo(variable).slot_of is not None
    return name.rpartition("_")[2] if is_slot else "/".join(name.split("/")[-2:])
