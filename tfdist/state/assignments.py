"""Records what a rank assigns between steps, which the other ranks may not have assigned."""

from __future__ import annotations

import contextlib
import itertools
import math
import re
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set

import numpy as np
import tensorflow as tf

from tfdist._compat.variable_info import VariableInfo
from tfdist._compat.variables import first_copy, total_of
from tfdist.attached import Field, Record
from tfdist.comm.process_group import ProcessGroup
from tfdist.state.chunks import view_of
from tfdist.state.store import replicated

_COMPARED_ELEMENTS = 1024
_ROUNDING = 1e-5
_GENERATOR_STATES = ("seed_generator_state", "StateVar")  # of Keras, and of TensorFlow


class _AssignmentInfo(Record):
    """What a rank knows of a variable. The arrays hold only the variable's first elements."""

    shared_number = Field[int | None](None)
    """The variable's number among those that all ranks have; None if it is not one of them."""
    agreed_elements = Field[np.ndarray | None](None)
    """The value that all ranks had before this rank's latest run of assignments."""
    assigned_elements = Field[np.ndarray | None](None)


class Assignments:
    """The variables that this rank has changed since the ranks last compared them.

    No method communicates. The barrier of the next step that uses a variable compares it.
    """

    def __init__(self, group: ProcessGroup) -> None:
        self._group = group
        self._numbers = itertools.count()
        self._metrics = weakref.WeakValueDictionary[int, tf.Variable]()
        self._changed = weakref.WeakValueDictionary[int, tf.Variable]()  # by `handle_id`
        self._recorded = weakref.WeakValueDictionary[int, tf.Variable]()  # also restored ones
        self._first_number = 0  # of the variables that the present ranks have in common
        self._is_stale = False

    @contextlib.contextmanager
    def recording(self, variable: tf.Variable) -> Iterator[None]:
        """Records that the code in this context assigns `variable`.

        An assignment that restores the value that all ranks had does not count as a change.
        """
        if not self._is_tracking or not self._must_be_equal(variable):
            yield
            self.record_metric(variable)
            return
        info = _AssignmentInfo(variable)
        key = handle_id(variable)
        self._recorded[key] = variable
        if key not in self._changed:
            current = _first_elements(variable)
            # Unless a step has written it, changes that each look like rounding must add up.
            if info.assigned_elements is None or not np.array_equal(
                current, info.assigned_elements
            ):
                info.agreed_elements = current
        yield
        # The next step may write the variable while its barrier runs, so it is read now.
        info.assigned_elements = _first_elements(variable)
        if info.agreed_elements is not None and _is_restored(
            info.assigned_elements, info.agreed_elements
        ):
            self._changed.pop(key, None)
        else:
            self._changed[key] = variable

    def record_metric(self, variable: tf.Variable) -> None:
        """Notes that a variable was assigned, if it holds a metric's state."""
        # A worker that joins has traced fewer steps than the rest, so it numbers metrics otherwise.
        is_elastic = self._group.global_world.is_elastic
        if self._is_tracking and not is_elastic and total_of(variable) is not None:
            self._metrics[id(variable)] = variable

    def record_update(self, weights: Sequence[tf.Variable]) -> None:
        """Notes an optimizer's update outside of a step, by the present value of its last weight.

        Reading every weight would slow down the loop, and other gradients change them all.
        """
        if self._is_tracking and weights and self._must_be_equal(last := weights[-1]):
            self._changed[handle_id(last)] = last
            _forget_values(last)
            _AssignmentInfo(last).assigned_elements = _first_elements(last)

    def mark_equal(self, variables: Iterable[tf.Variable]) -> None:
        """Notes that all ranks have these variables, and are about to get rank 0's values."""
        for variable in variables:
            _AssignmentInfo(variable).shared_number = next(self._numbers)
            _forget_values(variable)
            self._metrics.pop(id(variable), None)
            if self._changed:
                self._changed.pop(handle_id(variable), None)

    def admit(self, variables: Iterable[tf.Variable]) -> None:
        """Tracks only the variables that joining workers receive, and those that are marked later.

        Such workers have run other parts of the script than the rest.
        """
        self._first_number = next(self._numbers)
        self.mark_equal(variables)

    def clear(self) -> None:
        """Forgets all assignments so far. Every rank must call it before the same comparison."""
        self.confirm([*self._changed.values(), *self._recorded.values()])

    def skip_comparison(self) -> None:
        """Makes the next comparison drop the record, after an elastic job's ranks have changed.

        Only some ranks may have finished the last comparison, or run the last callbacks.
        """
        self._is_stale = True

    def take_metrics(self, variables: Mapping[int, tf.Variable]) -> list[int]:
        """Returns the keys of the metric `variables` that were assigned, and clears that record."""
        if not self._metrics:
            return []
        return [
            key for key, one in variables.items() if self._metrics.pop(id(one), None) is not None
        ]

    def changed(self, handles: Set[int] | None) -> list[tf.Variable]:
        """Returns the changed variables, in the same order on all ranks.

        Unless `handles` is None, only variables whose `handle_id` is in it are returned.
        """
        if self._is_stale:
            self._is_stale = False
            self.clear()
        variables = [one for key, one in self._changed.items() if handles is None or key in handles]
        return sorted(variables, key=lambda variable: _AssignmentInfo(variable).shared_number or 0)

    def confirm(self, variables: Iterable[tf.Variable]) -> None:
        """Notes that all ranks have changed these variables alike."""
        for variable in variables:
            self._changed.pop(handle_id(variable), None)
            _forget_values(variable)

    @property
    def _is_tracking(self) -> bool:
        return self._group.global_world.size > 1 and tf.executing_eagerly()

    def _must_be_equal(self, variable: tf.Variable) -> bool:
        number = _AssignmentInfo(variable).shared_number
        return number is not None and number >= self._first_number and is_comparable(variable)


def handle_id(variable: tf.Variable) -> int:
    """Returns the id of the tensor that a graph captures when it uses a variable."""
    return id(first_copy(variable)._handle)


def assigned_value(variable: tf.Variable) -> np.ndarray:
    """Returns the first elements that were recorded of a changed variable."""
    return np.asarray(_AssignmentInfo(variable).assigned_elements)


def _forget_values(variable: tf.Variable) -> None:
    info = _AssignmentInfo(variable)
    info.agreed_elements = info.assigned_elements = None


def _is_restored(value: np.ndarray, earlier: np.ndarray) -> bool:
    if value.shape != earlier.shape or value.dtype.kind != "f":
        return np.array_equal(value, earlier)
    new, old = value.ravel().tolist(), earlier.ravel().tolist()
    # `SwapEMAWeights` swaps by additions, which round.
    return math.dist(new, old) <= _ROUNDING * math.hypot(*old)


def is_shared(variable: tf.Variable) -> bool:
    """Returns whether all ranks are known to have a variable, and once had the same value."""
    return _AssignmentInfo.shared_number.get_own(variable, None) is not None


def is_comparable(variable: tf.Variable) -> bool:
    """Returns whether a variable holds real numbers that should be equal on all ranks."""
    is_real = variable.dtype.is_floating or variable.dtype.is_integer or variable.dtype.is_bool
    # Ranks may draw other random numbers, as when only rank 0 generates samples.
    is_seed = any(name in variable.name for name in _GENERATOR_STATES)
    return is_real and not is_seed and total_of(variable) is None and bool(replicated([variable]))


def _first_elements(variable: tf.Variable) -> np.ndarray:
    value = view_of(first_copy(variable))
    if value.shape.num_elements() <= _COMPARED_ELEMENTS:
        return np.asarray(value.numpy())
    if "GPU" in value.device:
        with tf.device(value.device):
            value = tf.reshape(value, [-1])[:_COMPARED_ELEMENTS]
    # On the host, NumPy slices the buffer in a fraction of the time that TensorFlow takes.
    return np.asarray(value).ravel()[:_COMPARED_ELEMENTS].copy()


def portable_name(variable: tf.Variable) -> str:
    """Returns a name for a variable that is equal on all ranks.

    It omits the numbers that Keras gives layers as it creates them. It also omits the outer scopes,
    since Keras 3.15 loads a model without the model's own scope.
    """
    name = re.sub(r"_\d+", "", variable.name)
    # The name of a slot holds the full path of its weight.
    is_slot = VariableInfo(variable).slot_of is not None
    return name.rpartition("_")[2] if is_slot else "/".join(name.split("/")[-2:])
