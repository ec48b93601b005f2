"""Optimizer state: creating, finding and resetting the slot variables of an optimizer."""

from __future__ import annotations

import re
from collections.abc import Hashable, Mapping, Sequence

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.nested import leaves, nested
from tfdist._compat.variables import (
    copies,
    fill,
    local_buffers,
    optimizer_variables,
    unwrap,
    variable_path,
)
from tfdist.errors import UnsupportedError

# They divide their moments by 1 - beta^t, which is right only if t started with the moments.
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
    """A variable's index in the list that an optimizer was built with."""
    try:
        return int(
            optimizer._get_variable_index(variable)
            if KERAS_3
            else optimizer._index_dict[optimizer._var_key(variable)]
        )
    except KeyError:
        message = (
            "The optimizer was built for other variables: create a new one for each model, and "
            "after adding layers."
        )
        raise UnsupportedError(
            message, optimizer=type(optimizer).__name__, variable=variable_path(variable)
        ) from None


def variable_keys(optimizer: keras.optimizers.Optimizer) -> list[Hashable]:
    """The keys of the variables that an optimizer was built with, in order; empty before it is
    built.
    """
    name = "_trainable_variables_indices" if KERAS_3 else "_index_dict"
    return next((list(vars(each)[name]) for each in nested(optimizer) if vars(each).get(name)), [])


def slots_of(optimizer: keras.optimizers.Optimizer) -> list[tuple[tf.Variable, tf.Variable]]:
    """Each slot of an optimizer and of those that it wraps, with its variable; under our strategy
    only.
    """
    inside = nested(optimizer)
    others = {number for each in inside for number in _unsharded_ids(each)}
    factors = {number: variable for each in inside for number, variable in _factors(each).items()}
    created = [
        variable for variable in optimizer_variables(optimizer) if id(variable) not in others
    ]
    pairs = [
        (slot, factors.get(id(slot), getattr(slot, "tfdist_slot_of", None))) for slot in created
    ]
    return [(slot, variable) for slot, variable in pairs if variable is not None]


def _factors(optimizer: keras.optimizers.Optimizer) -> dict[int, tf.Variable]:
    """The variable of each of Adafactor's factors, which Keras reveals only through the slot at the
    same index.
    """
    variables = [
        getattr(unwrap(slot), "tfdist_slot_of", None)
        for slot in getattr(optimizer, "_v", None) or []
    ]
    factors = [
        zip(getattr(optimizer, name, None) or [], variables, strict=False) for name in ("_r", "_c")
    ]
    return {
        id(unwrap(slot)): variable
        for pairs in factors
        for slot, variable in pairs
        if slot is not None
    }


def check_slots(optimizer: keras.optimizers.Optimizer) -> None:
    """Refuses an unwrapped optimizer that has state whose variable is unknown."""
    known = _unsharded_ids(optimizer) | {id(slot) for slot, _ in slots_of(optimizer)}
    others = [
        variable_path(each)
        for each in optimizer_variables(optimizer)
        if each.shape.rank and id(each) not in known
    ]
    if others:
        message = (
            "`shard_optimizer` cannot match optimizer state to its weight: create it with "
            "`add_variable_from_reference`."
        )
        raise UnsupportedError(message, optimizer=type(optimizer).__name__, variable=others[0])


def accumulators_of(optimizer: keras.optimizers.Optimizer) -> list[tf.Variable]:
    """The variables in which an optimizer, or one inside it, accumulates gradients."""
    ours = [
        slot
        for each in nested(optimizer)
        if hasattr(each, "accumulates")
        for slot in each.slots("accumulated")
    ]
    return ours + [
        unwrap(slot)
        for each in nested(optimizer)
        for slot in getattr(each, "_accumulated_gradients", None) or []
    ]


def _unsharded_ids(optimizer: keras.optimizers.Optimizer) -> set[int]:
    """Weight averages and accumulated gradients change for all variables, whichever a rank
    updates.
    """
    averages = getattr(optimizer, "_model_variables_moving_average", None) or []
    return {id(unwrap(variable)) for variable in (*averages, *accumulators_of(optimizer))}


def _moments(inner: keras.optimizers.Optimizer) -> list[tf.Variable]:
    """The variables in which an optimizer keeps past gradients; empty before the first step."""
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
    """Resets moments, and returns their names.

    A reset of all also resets a step counter that is used for bias correction.

    Regular expressions on the names select them: `patterns`, or None for all, except `excluded`.
    """
    chosen = []
    with strategy.scope():
        for owner, variable in [
            (each, variable) for each in leaves(optimizer) for variable in _moments(each)
        ]:
            name = variable_path(variable)
            wanted = patterns is None or any(re.search(pattern, name) for pattern in patterns)
            if wanted and not any(re.search(pattern, name) for pattern in excluded):
                initial = (
                    float(getattr(owner, "initial_accumulator_value", 0.0))
                    if "accumulator" in name
                    else 0.0
                )
                for copy in local_buffers(variable):  # a rank may have some rows, or none
                    fill(copy, tf.zeros_like(copy.read_value()) + initial)
                chosen.append(name)
        for inner in leaves(optimizer) if chosen and patterns is None else ():
            if _is_bias_corrected(inner):
                unwrap(inner._iterations if KERAS_3 else inner.iterations).assign(0)
            # Nadam's running product.
            for copy in copies(unwrap(inner._u_product)) if hasattr(inner, "_u_product") else ():
                copy.assign(1.0)
    return chosen


def check_resettable(optimizer: keras.optimizers.Optimizer) -> None:
    """Refuses to reset a step counter that a schedule or a weight average depends on."""
    for inner in filter(_is_bias_corrected, leaves(optimizer)):
        has_schedule = callable(getattr(inner, "_learning_rate", None))
        if has_schedule or (KERAS_3 and inner.use_ema):
            raise UnsupportedError(
                "Resetting all moments also resets the step counter, which a "
                "LearningRateSchedule and `use_ema` depend on: express the schedule as a "
                "callback and omit `use_ema`, or reset only some `slots`.",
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
        """Creates a slot of zeros for each variable, or `only` some; a `flat` one has one axis."""
        wanted = [True] * len(variables) if only is None else only
        slots = [
            self._create_slot(v, name, flat) if is_wanted else None
            for v, is_wanted in zip(variables, wanted, strict=True)
        ]
        # A function hides them from TensorFlow, which would track each variable twice.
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
        """The slot of this name for a variable."""
        return unwrap(getattr(self, f"_slots_{name}")()[self.index_of(variable)])

    def slots(self: keras.optimizers.Optimizer, name: str) -> list[tf.Variable]:
        """All slots of this name, once the optimizer is built."""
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

    def add_zeros(self: keras.optimizers.Optimizer, shape: Sequence[int], name: str) -> tf.Variable:
        """Creates a float32 variable of zeros that belongs to no single weight."""
        if KERAS_3:
            return self.add_variable(
                tuple(shape), "zeros", "float32", "only_first_replica", name=name
            )
        return self.add_variable(tuple(shape), tf.float32, "zeros", name)


def added_slots(optimizer: keras.optimizers.Optimizer) -> set[int]:
    """The ids of the slots that 0.1.0 did not save, also of inner optimizers: `slots_since_1_0`,
    which may restart at 0.
    """
    return {
        id(slot)
        for each in nested(optimizer)
        for name in getattr(each, "slots_since_1_0", ())
        for slot in each.slots(name)
    }


def with_added_slots(
    optimizer: keras.optimizers.Optimizer, store: Mapping[str, np.ndarray]
) -> Mapping[str, np.ndarray]:
    """What Keras has saved of an optimizer, with zeros for the slots that 0.1.0 did not have; any
    other store as it is.

    Keras loads by position, and skips the whole state if the number of variables differs.
    """
    variables = optimizer_variables(optimizer)
    added = added_slots(optimizer)
    if not added or len(store.keys()) != len(variables) - len(added):
        return store
    saved = (store[str(index)] for index in range(len(store.keys())))
    values = (
        np.zeros(each.shape, each.dtype.as_numpy_dtype) if id(each) in added else next(saved)
        for each in variables
    )
    return {str(index): value for index, value in enumerate(values)}
