"""Optimizer state: creating, finding and resetting the slot variables of an optimizer."""

from __future__ import annotations

import re
from collections.abc import Hashable, Mapping, Sequence

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.nested import leaves, nested
from tfdist._compat.variable_info import VariableInfo
from tfdist._compat.variables import (
    copies,
    fill,
    local_buffers,
    optimizer_variables,
    unwrap,
    variable_path,
)
from tfdist.errors import UnsupportedError

# These optimizers divide their moments by 1 - beta^t, which is right only if the step count t
# started with the moments.
_BIAS_CORRECTED = (
    "Adam",
    "AdamW",
    "Adamax",
    "Nadam",
    "Lamb",
    "LAMB",
    "NovoGrad",
    "RectifiedAdam",
    "Yogi",
    "LazyAdam",
    "Muon",
)


def index_of(optimizer: keras.optimizers.Optimizer, variable: tf.Variable) -> int:
    """Returns a variable's index in the list that an optimizer was built with."""
    try:
        if KERAS_3:
            return int(optimizer._get_variable_index(variable))
        return int(optimizer._index_dict[optimizer._var_key(variable)])
    except KeyError:
        message = (
            "The optimizer was built for other variables: create a new one for each model, and "
            "after adding layers."
        )
        raise UnsupportedError(
            message, optimizer=type(optimizer).__name__, variable=variable_path(variable)
        ) from None


def variable_keys(optimizer: keras.optimizers.Optimizer) -> list[Hashable]:
    """Returns the keys of the variables that an optimizer was built with, if any, in order."""
    name = "_trainable_variables_indices" if KERAS_3 else "_index_dict"
    for inner in nested(optimizer):
        indices = vars(inner).get(name)
        if indices:
            return list(indices)
    return []


def slots_of(optimizer: keras.optimizers.Optimizer) -> list[tuple[tf.Variable, tf.Variable]]:
    """Returns (slot, variable) pairs for an optimizer and those that it wraps.

    Slots can be matched to their variables only under tfdist's strategy.
    """
    unsharded: set[int] = set()
    factors: dict[int, tf.Variable] = {}
    for inner in nested(optimizer):
        unsharded.update(_unsharded_ids(inner))
        factors.update(_factors(inner))

    pairs = []
    for slot in optimizer_variables(optimizer):
        if id(slot) in unsharded:
            continue
        variable = factors.get(id(slot), VariableInfo(slot).slot_of)
        if variable is not None:
            pairs.append((slot, variable))
    return pairs


def _factors(optimizer: keras.optimizers.Optimizer) -> dict[int, tf.Variable]:
    """Maps the id of each of Adafactor's factors to its variable.

    Keras reveals the variable only through the `_v` slot at the same index.
    """
    variables = [
        VariableInfo(unwrap(slot)).slot_of for slot in getattr(optimizer, "_v", None) or []
    ]
    factors = {}
    for name in ("_r", "_c"):
        slots = getattr(optimizer, name, None) or []
        for slot, variable in zip(slots, variables, strict=False):
            if slot is not None:
                factors[id(unwrap(slot))] = variable
    return factors


def check_slots(optimizer: keras.optimizers.Optimizer) -> None:
    """Refuses an unwrapped optimizer that has state whose variable is unknown."""
    known = _unsharded_ids(optimizer) | {id(slot) for slot, _ in slots_of(optimizer)}
    others = [
        variable_path(variable)
        for variable in optimizer_variables(optimizer)
        if variable.shape.rank and id(variable) not in known
    ]
    if others:
        message = (
            "`shard_optimizer` cannot match optimizer state to its weight: create it with "
            "`add_variable_from_reference`."
        )
        raise UnsupportedError(message, optimizer=type(optimizer).__name__, variable=others[0])


def accumulators_of(optimizer: keras.optimizers.Optimizer) -> list[tf.Variable]:
    """Returns the variables in which an optimizer, or one inside it, accumulates gradients."""
    own_slots: list[tf.Variable] = []
    keras_slots: list[tf.Variable] = []
    for inner in nested(optimizer):
        if hasattr(inner, "accumulates"):
            own_slots.extend(inner.slots("accumulated"))
        for slot in getattr(inner, "_accumulated_gradients", None) or []:
            keras_slots.append(unwrap(slot))
    return own_slots + keras_slots


def _unsharded_ids(optimizer: keras.optimizers.Optimizer) -> set[int]:
    """Returns the ids of an optimizer's weight averages and accumulated gradients.

    They cannot be sharded, since they change for all variables, whichever a rank updates.
    """
    averages = getattr(optimizer, "_model_variables_moving_average", None) or []
    return {id(unwrap(variable)) for variable in (*averages, *accumulators_of(optimizer))}


def _moments(inner: keras.optimizers.Optimizer) -> list[tf.Variable]:
    """Returns the variables that hold past gradients; there are none before the first step."""
    if not KERAS_3 and hasattr(inner, "_slots") and isinstance(inner._slots, dict):  # legacy
        return [slot for slots in inner._slots.values() for slot in slots.values()]
    others = _unsharded_ids(inner)
    others |= {
        id(unwrap(getattr(inner, name, None)))
        for name in ("_iterations", "_learning_rate", "_current_learning_rate")
    }
    others |= {id(unwrap(getattr(inner, name))) for name in getattr(inner, "number_names", ())}
    return [
        variable
        for variable in optimizer_variables(inner)
        if id(variable) not in others and variable.dtype.is_floating
    ]


def reset_moments(
    optimizer: keras.optimizers.Optimizer,
    strategy: tf.distribute.Strategy,
    patterns: Sequence[str] | None,
    excluded: Sequence[str],
) -> list[str]:
    """Resets an optimizer's moments, and returns their names.

    A moment is reset if its name matches a regular expression in `patterns` and none in `excluded`.
    If `patterns` is None, every name matches, and a step counter that is used for bias correction
    is reset too.
    """
    chosen = []
    with strategy.scope():
        for inner in leaves(optimizer):
            for variable in _moments(inner):
                name = variable_path(variable)
                wanted = patterns is None or any(re.search(pattern, name) for pattern in patterns)
                if wanted and not any(re.search(pattern, name) for pattern in excluded):
                    _reset_moment(inner, variable)
                    chosen.append(name)

        if chosen and patterns is None:
            for inner in leaves(optimizer):
                _reset_bias_correction(inner)
    return chosen


def _reset_moment(inner: keras.optimizers.Optimizer, variable: tf.Variable) -> None:
    initial = 0.0
    if "accumulator" in variable_path(variable):
        initial = float(getattr(inner, "initial_accumulator_value", 0.0))
    for copy in local_buffers(variable):  # a rank may have some rows, or none
        fill(copy, tf.zeros_like(copy.read_value()) + initial)


def _reset_bias_correction(inner: keras.optimizers.Optimizer) -> None:
    if _is_bias_corrected(inner):
        counter = inner._iterations if KERAS_3 else inner.iterations
        unwrap(counter).assign(0)
    if hasattr(inner, "_u_product"):  # Nadam's running product
        for copy in copies(unwrap(inner._u_product)):
            copy.assign(1.0)


def check_resettable(
    optimizer: keras.optimizers.Optimizer, *, counts_updates: bool = False
) -> None:
    """Refuses to reset a step counter that a schedule or a weight average depends on."""
    for inner in filter(_is_bias_corrected, leaves(optimizer)):
        has_schedule = counts_updates or callable(getattr(inner, "_learning_rate", None))
        if has_schedule or (KERAS_3 and inner.use_ema):
            raise UnsupportedError(
                "Resetting all moments also resets the step counter, which a "
                'LearningRateSchedule, unit="step" and `use_ema` depend on: express the schedule '
                "as a callback in epochs and omit `use_ema`, or reset only some `slots`.",
                optimizer=type(inner).__name__,
                **({"has_schedule": True} if has_schedule else {"use_ema": True}),
            )


def _is_bias_corrected(inner: keras.optimizers.Optimizer) -> bool:
    return any(cls.__name__ in _BIAS_CORRECTED for cls in type(inner).__mro__)


class Slots:
    """An optimizer mixin that creates and finds state variables on Keras 2 and Keras 3."""

    index_of = index_of

    def load_own_variables(
        self: keras.optimizers.Optimizer, store: Mapping[str, np.ndarray]
    ) -> None:
        keras.optimizers.Optimizer.load_own_variables(self, with_added_slots(self, store))

    def add_slots(
        self: keras.optimizers.Optimizer,
        variables: Sequence[tf.Variable],
        name: str,
        only: Sequence[bool] | None = None,
        *,
        flat: bool = False,
    ) -> None:
        """Creates a slot of zeros for each variable, or for those whose flag in `only` is true.

        With `flat`, each slot is a vector with as many elements as its variable.
        """
        wanted = [True] * len(variables) if only is None else only
        slots = [
            self._create_slot(variable, name, flat) if is_wanted else None
            for variable, is_wanted in zip(variables, wanted, strict=True)
        ]
        # TensorFlow would track each slot twice, so hide the list in a closure.
        setattr(self, f"_slots_{name}", lambda: slots)

    def _create_slot(
        self: keras.optimizers.Optimizer, variable: tf.Variable, name: str, flat: bool
    ) -> tf.Variable:
        shape = [unwrap(variable).shape.num_elements()] if flat else unwrap(variable).shape
        if not KERAS_3:
            return self.add_variable_from_reference(
                model_variable=variable, variable_name=name, shape=shape
            )
        if not flat:
            return self.add_variable_from_reference(variable, name)
        return self.add_variable(
            tuple(shape),
            "zeros",
            variable.dtype,
            name=f"{variable_path(variable).replace('/', '_')}_{name}",
        )

    def slot(self: keras.optimizers.Optimizer, name: str, variable: tf.Variable) -> tf.Variable:
        """Returns the slot of this name for a variable."""
        return unwrap(getattr(self, f"_slots_{name}")()[self.index_of(variable)])

    def slots(self: keras.optimizers.Optimizer, name: str) -> list[tf.Variable]:
        """Returns all slots of this name, once the optimizer is built."""
        created: list[tf.Variable] = getattr(self, f"_slots_{name}", list)()
        return [unwrap(slot) for slot in created if slot is not None]

    def add_number(self: keras.optimizers.Optimizer, value: int | float, name: str) -> tf.Variable:
        """Creates a scalar variable that callbacks may change: int64, or float32 for a float."""
        constant = keras.initializers.Constant(value)
        dtype = "float32" if isinstance(value, float) else "int64"
        self.number_names = (*getattr(self, "number_names", ()), name)
        if KERAS_3:
            return self.add_variable((), constant, dtype, "only_first_replica", name=name)
        return self.add_variable((), tf.as_dtype(dtype), constant, name)

    def remove_number(self: keras.optimizers.Optimizer, name: str) -> bool:
        """Removes the attribute that holds a result of `add_number`; returns whether it could."""
        if not KERAS_3:  # TensorFlow cannot save a tracked list from which an item was removed
            return False
        self._tracker.untrack(getattr(self, name))
        self.number_names = tuple(other for other in self.number_names if other != name)
        delattr(self, name)
        return True

    def add_zeros(self: keras.optimizers.Optimizer, shape: Sequence[int], name: str) -> tf.Variable:
        """Creates a float32 variable of zeros that belongs to no single weight."""
        if KERAS_3:
            return self.add_variable(
                tuple(shape), "zeros", "float32", "only_first_replica", name=name
            )
        return self.add_variable(tuple(shape), tf.float32, "zeros", name)


def added_slots(optimizer: keras.optimizers.Optimizer) -> set[int]:
    """Returns the ids of the slots that 0.1.0 did not save, including those of inner optimizers.

    Optimizers list them in `slots_since_1_0`. These slots can safely start again from zero.
    """
    ids: set[int] = set()
    for inner in nested(optimizer):
        for name in getattr(inner, "slots_since_1_0", ()):
            ids.update(id(slot) for slot in inner.slots(name))
    return ids


def with_added_slots(
    optimizer: keras.optimizers.Optimizer, store: Mapping[str, np.ndarray]
) -> Mapping[str, np.ndarray]:
    """Adds zeros for the slots that a store of 0.1.0 lacks; returns other stores unchanged.

    Keras loads by position, and skips the whole state if the number of variables differs.
    """
    variables = optimizer_variables(optimizer)
    added = added_slots(optimizer)
    if not added or len(store.keys()) != len(variables) - len(added):
        return store
    saved = (store[str(index)] for index in range(len(store.keys())))
    completed: dict[str, np.ndarray] = {}
    for index, variable in enumerate(variables):
        if id(variable) in added:
            completed[str(index)] = np.zeros(variable.shape, variable.dtype.as_numpy_dtype)
        else:
            completed[str(index)] = next(saved)
    return completed
