"""What an optimizer keeps of each variable."""

import re
from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.nested import leaves, nested
from tfdist._compat.variables import copies, fill, optimizer_variables, unwrap, variable_path

# They divide their moments by 1 - beta^t, which is right only if t began with the moments.
_COUNT_FROM_ZERO = ("Adam", "AdamW", "Adamax", "Nadam", "Lamb", "LAMB", "NovoGrad", "RectifiedAdam", "Yogi", "LazyAdam", "Muon")
# Averages of weights, and gradients that are added up: Keras changes these for all variables, whatever is updated.
_OF_ALL = ("_model_variables_moving_average", "_accumulated_gradients")


def index_of(optimizer: Any, variable: Any) -> int:
    """A variable's place in the list that an optimizer was built with."""
    try:
        return int(optimizer._get_variable_index(variable) if KERAS_3 else optimizer._index_dict[optimizer._var_key(variable)])
    except KeyError:
        raise ValueError(
            "An optimizer keeps something for each variable that it was built with: make a new one for each model, and when layers "
            f"are new. Received: {type(optimizer).__name__}, with the new variable {variable_path(variable)}."
        ) from None


def variable_keys(optimizer: Any) -> list[Any]:
    """By what an optimizer knows the variables that it was built with, in their order; none before it is built."""
    name = "_trainable_variables_indices" if KERAS_3 else "_index_dict"
    return next((list(vars(each)[name]) for each in nested(optimizer) if vars(each).get(name)), [])


def slots_of(optimizer: Any) -> list[tuple[Any, Any]]:
    """What an optimizer's update of each variable keeps, with that variable; under a strategy of ours.

    What those inside it keep is among its variables.
    """
    inside = nested(optimizer)
    others = {number for each in inside for number in _of_all(each)}
    factors = {number: variable for each in inside for number, variable in _factors(each).items()}
    made = [variable for variable in optimizer_variables(optimizer) if id(variable) not in others]
    pairs = [(slot, factors.get(id(slot), getattr(slot, "tfdist_slot_of", None))) for slot in made]
    return [(slot, variable) for slot, variable in pairs if variable is not None]


def _factors(optimizer: Any) -> dict[int, Any]:
    """The variable of each of Adafactor's factors, of which Keras says what they are for only by a slot beside them."""
    variables = [getattr(unwrap(slot), "tfdist_slot_of", None) for slot in getattr(optimizer, "_v", None) or []]
    kept = [zip(getattr(optimizer, name, None) or [], variables, strict=False) for name in ("_r", "_c")]
    return {id(unwrap(slot)): variable for pairs in kept for slot, variable in pairs if slot is not None}


def check_slots(optimizer: Any) -> None:
    """Refuses an optimizer, with none inside it, that keeps something of which it is not known for which variable."""
    known = _of_all(optimizer) | {id(slot) for slot, _ in slots_of(optimizer)}
    others = [variable_path(each) for each in optimizer_variables(optimizer) if each.shape.rank and id(each) not in known]
    if others:
        raise ValueError(
            "With `shard_optimizer`, each rank keeps what the optimizer needs for its own variables: make that by "
            f"`add_variable_from_reference`, which says for which one it is. Received: {type(optimizer).__name__}, "
            f"with {others[0]}."
        )


def _of_all(optimizer: Any) -> set[int]:
    return {id(unwrap(variable)) for name in _OF_ALL for variable in getattr(optimizer, name, None) or []}


def _moments(inner: Any) -> list[Any]:
    """The variables in which an optimizer keeps past gradients; empty before the first step."""
    if not KERAS_3 and hasattr(inner, "_slots") and isinstance(inner._slots, dict):  # legacy
        return [slot for slots in inner._slots.values() for slot in slots.values()]
    others = _of_all(inner)
    others |= {id(unwrap(getattr(inner, name, None))) for name in ("_iterations", "_learning_rate", "_current_learning_rate")}
    others |= {id(unwrap(getattr(inner, name))) for name in getattr(inner, "number_names", ())}
    return [variable for variable in optimizer_variables(inner) if id(variable) not in others and variable.dtype.is_floating]


def forget(optimizer: Any, strategy: Any, patterns: Sequence[str] | None, excluded: Sequence[str]) -> list[str]:
    """Sets moments to 0, and with all of them the count of steps of an optimizer whose moments go by it.

    Regular expressions on the names of their variables say which: `patterns`, or None for all, but not those `excluded`. Returned
    are the names of those that were set.
    """
    chosen = []
    with strategy.scope():
        for owner, variable in [(each, variable) for each in leaves(optimizer) for variable in _moments(each)]:
            name = variable_path(variable)
            wanted = patterns is None or any(re.search(pattern, name) for pattern in patterns)
            if wanted and not any(re.search(pattern, name) for pattern in excluded):
                for copy in copies(variable):  # a rank may have some rows, or none
                    fill(copy, tf.zeros_like(copy.read_value()) + _first_value(owner, variable))
                chosen.append(name)
        for inner in leaves(optimizer) if chosen and patterns is None else ():
            if _counts_from_zero(inner):
                unwrap(inner._iterations if KERAS_3 else inner.iterations).assign(0)
            for copy in copies(unwrap(inner._u_product)) if hasattr(inner, "_u_product") else ():  # Nadam's, of a factor a step
                copy.assign(1.0)
    return chosen


def check_forgetting(optimizer: Any) -> None:
    """Refuses an optimizer with something that goes by its count of steps, and must go on, where the count begins anew."""
    for inner in filter(_counts_from_zero, leaves(optimizer)):
        has_schedule = callable(getattr(inner, "_learning_rate", None))
        if has_schedule or (KERAS_3 and inner.use_ema):
            raise ValueError(
                f"The moments of {type(inner).__name__} are right only if its count of steps begins with them, and by that goes "
                "what should not begin anew: give the schedule of the learning rate as a callback, and leave out `use_ema`; or "
                f"forget some `slots` only. Received: {'a LearningRateSchedule' if has_schedule else 'use_ema=True'}."
            )


def _counts_from_zero(inner: Any) -> bool:
    return any(cls.__name__ in _COUNT_FROM_ZERO for cls in type(inner).__mro__)


def _first_value(inner: Any, variable: Any) -> float:
    """What a moment begins with."""
    return float(getattr(inner, "initial_accumulator_value", 0.0)) if "accumulator" in variable_path(variable) else 0.0


class Slots:
    """A part of an optimizer: makes variables, in the way of this Keras, and finds them."""

    index_of = index_of

    def add_slots(
        self: Any, variables: Sequence[Any], name: str, only: Sequence[bool] | None = None, *, flat: bool = False
    ) -> None:
        """Makes a variable of zeros like each variable, or `only` some, which `slot` finds by the name; `flat` for one axis."""
        wanted = [True] * len(variables) if only is None else only
        slots = [self._make_slot(v, name, flat) if is_wanted else None for v, is_wanted in zip(variables, wanted, strict=True)]
        # A function hides them from TensorFlow, which would track each variable twice.
        setattr(self, f"_slots_{name}", lambda: slots)

    def _make_slot(self: Any, variable: Any, name: str, flat: bool) -> Any:
        shape = [unwrap(variable).shape.num_elements()] if flat else unwrap(variable).shape
        if not KERAS_3:
            return self.add_variable_from_reference(model_variable=variable, variable_name=name, shape=shape)
        if not flat:
            return self.add_variable_from_reference(variable, name)
        return self.add_variable(tuple(shape), "zeros", variable.dtype, name=f"{variable_path(variable).replace('/', '_')}_{name}")

    def slot(self: Any, name: str, variable: Any) -> tf.Variable:
        """What `add_slots` made for a variable."""
        return unwrap(getattr(self, f"_slots_{name}")()[self.index_of(variable)])

    def slots(self: Any, name: str) -> list[tf.Variable]:
        """All that `add_slots` made under a name, once the optimizer is built."""
        made: list[Any] = getattr(self, f"_slots_{name}", list)()
        return [unwrap(slot) for slot in made if slot is not None]

    def add_number(self: Any, value: int | float, name: str) -> Any:
        """Makes a variable of one number that callbacks may change: int64, or float32 for a float."""
        constant = keras.initializers.Constant(value)
        dtype = "float32" if isinstance(value, float) else "int64"
        self.number_names = (*getattr(self, "number_names", ()), name)
        if KERAS_3:
            return self.add_variable((), constant, dtype, "only_first_replica", name=name)
        return self.add_variable((), tf.as_dtype(dtype), constant, name)

    def add_zeros(self: Any, shape: Sequence[int], name: str) -> Any:
        """Makes a variable of zeros, float32, that is for no variable alone."""
        if KERAS_3:
            return self.add_variable(tuple(shape), "zeros", "float32", "only_first_replica", name=name)
        return self.add_variable(tuple(shape), tf.float32, "zeros", name)
