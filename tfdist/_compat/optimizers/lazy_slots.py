"""Keeps a Keras 3 optimizer from allocating slots for the variables that it does not train.

Keras cannot add variables to a built optimizer, and loads its state by position. So the optimizer
is built for all variables, but the unused slots get no memory and are left out of
`optimizer.variables`. Files keep one layout, and a later step may train the other variables.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Iterator, MutableMapping, Sequence
from concurrent.futures import ThreadPoolExecutor

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import unwrap
from tfdist.attached import Field, Record


@dataclasses.dataclass(frozen=True)
class _Layout:
    """An optimizer's variables in Keras's order, and the keys of the weights that it trains."""

    variables: list[keras.Variable]
    trained: frozenset[object]


class _OptimizerInfo(Record):
    """An optimizer, which has a layout while it lists only some of its slots."""

    layout = Field[_Layout | None](None)


@contextlib.contextmanager
def allocating_only(
    optimizer: keras.optimizers.Optimizer, trained: Sequence[keras.Variable]
) -> Iterator[None]:
    """Returns a context in which `build` allocates only the slots of some variables.

    Enter it in a thread of its own: Keras allocates a thread's deferred variables at its next
    symbolic call.
    """
    keys = frozenset(map(optimizer._var_key, trained))
    add = optimizer.add_variable_from_reference
    unused: list[tuple[keras.Variable, keras.Variable]] = []

    def add_slot(
        reference_variable: keras.Variable, *args: object, **kwargs: object
    ) -> keras.Variable:
        if optimizer._var_key(reference_variable) in keys:
            return add(reference_variable, *args, **kwargs)
        with keras.StatelessScope(initialize_variables=False):
            slot = add(reference_variable, *args, **kwargs)
        unused.append((slot, reference_variable))
        return slot

    vars(optimizer)["add_variable_from_reference"] = add_slot
    try:
        yield
    finally:
        del vars(optimizer)["add_variable_from_reference"]
    if not unused:
        return

    layout = _Layout(optimizer._variables, keys)
    _OptimizerInfo.layout.put(optimizer, layout)
    hidden = {id(slot) for slot, _ in unused}
    # TensorFlow tracks the original list for its checkpoints, so that must stay as it is.
    vars(optimizer)["_variables"] = [one for one in layout.variables if id(one) not in hidden]
    for slot, variable in unused:
        slot._allocate = functools.partial(_allocate, optimizer._distribution_strategy, variable)
        del slot._value
        variable_class: type = type(slot)
        slot.__class__ = _allocated_on_access(variable_class)


@functools.cache
def _allocated_on_access(variable_class: type) -> type:
    """Returns a subclass for code that finds a slot without the list, such as a TF checkpoint."""

    def get_missing(slot: keras.Variable, name: str) -> object:
        if name != "_value":
            raise AttributeError(name)
        allocate: Callable[[keras.Variable], None] = vars(slot).pop("_allocate")
        slot.__class__ = variable_class
        slot._value = None
        # A `tf.function` may create variables only in its first trace, but does not see another
        # thread's.
        with ThreadPoolExecutor(1, "tfdist-build") as thread:
            thread.submit(allocate, slot).result()
        return slot._value

    return type(variable_class.__name__, (variable_class,), {"__getattr__": get_missing})


def _allocate(
    strategy: tf.distribute.Strategy, variable: keras.Variable, slot: keras.Variable
) -> None:
    with strategy.scope(), strategy.extended.colocate_vars_with(unwrap(variable)):
        slot._deferred_initialize()


def allocate_slots(
    optimizer: keras.optimizers.Optimizer, needed_for: Sequence[keras.Variable] | None = None
) -> None:
    """Allocates and lists all slots; given variables, only if one of them has none."""
    layout = _OptimizerInfo.layout.get_own(optimizer, None)
    if layout is None:
        return
    if needed_for is not None and layout.trained.issuperset(map(optimizer._var_key, needed_for)):
        return
    for variable in layout.variables:
        unwrap(variable)  # the access allocates it
    vars(optimizer)["_variables"] = layout.variables
    _OptimizerInfo.layout.put(optimizer, None)


def saving_all_slots(save: Callable[..., None]) -> Callable[..., None]:
    """Wraps `save_own_variables`, since `load_model` expects the slots of all variables."""

    @functools.wraps(save)
    def run(optimizer: keras.optimizers.Optimizer, store: MutableMapping[str, object]) -> None:
        layout = _OptimizerInfo(optimizer).layout
        if layout is None:
            save(optimizer, store)
            return
        for index, variable in enumerate(layout.variables):
            if "_allocate" in vars(variable):
                store[str(index)] = variable._initializer(variable.shape, variable.dtype).numpy()
            else:
                store[str(index)] = variable.numpy()

    return run
