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
from typing import Protocol

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import unwrap
from tfdist.attached import Field, Record


class NewVariables(Protocol):
    """The variables that rank 0 will broadcast; all ranks must agree on them."""

    def add(self, variable: tf.Variable) -> None: ...

    def discard(self, variable: tf.Variable) -> None: ...


@dataclasses.dataclass(frozen=True)
class _Layout:
    """The two lists of an optimizer's variables, both in Keras's order.

    Attributes:
        variables: All variables of the optimizer.
        used: The variables that the first update has needed.
        trained: The keys of the weights that the first update has trained.
        new: Is told of the remaining slots when `allocate_slots` adds them to the optimizer's list.
    """

    variables: list[keras.Variable]
    used: list[keras.Variable]
    trained: frozenset[object]
    new: NewVariables


class _OptimizerInfo(Record):
    """An optimizer, which has a layout if it was built with unused slots."""

    layout = Field[_Layout | None](None)


@contextlib.contextmanager
def allocating_only(
    optimizer: keras.optimizers.Optimizer, trained: Sequence[keras.Variable], new: NewVariables
) -> Iterator[None]:
    """Returns a context in which `build` allocates only the slots of some variables.

    Enter it in a thread of its own: Keras allocates a thread's deferred variables at its next
    symbolic call.
    """
    # A `tf.train.Checkpoint` that was read earlier assigns each slot as soon as it is created.
    if optimizer._deferred_dependencies:
        yield
        return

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

    hidden = {id(slot) for slot, _ in unused}
    used = [variable for variable in optimizer._variables if id(variable) not in hidden]
    _OptimizerInfo.layout.put(optimizer, _Layout(optimizer._variables, used, keys, new))
    # TensorFlow tracks the original list for its checkpoints, so that must stay as it is.
    vars(optimizer)["_variables"] = used
    strategy = optimizer._distribution_strategy
    for slot, variable in unused:
        slot._allocate = functools.partial(_allocate, strategy, new, variable)
        del slot._value
        variable_class: type = type(slot)
        slot.__class__ = _allocated_on_access(variable_class)


@functools.cache
def _allocated_on_access(variable_class: type) -> type:
    """Returns a variable subclass that allocates a slot when its value is first accessed.

    Some code, such as a TensorFlow checkpoint, finds slots without `optimizer.variables`.
    """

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
    strategy: tf.distribute.Strategy,
    new: NewVariables,
    variable: keras.Variable,
    slot: keras.Variable,
) -> None:
    with strategy.scope(), strategy.extended.colocate_vars_with(unwrap(variable)):
        slot._deferred_initialize()
    new.discard(unwrap(slot))  # one rank alone may have saved or loaded it


def allocate_slots(
    optimizer: keras.optimizers.Optimizer, needed_for: Sequence[keras.Variable] | None = None
) -> None:
    """Allocates the optimizer's remaining slots, and adds them to `optimizer.variables`.

    With `needed_for`, it does so only if one of those variables has no slots yet.
    """
    layout = _OptimizerInfo.layout.get_own(optimizer, None)
    if layout is None or optimizer._variables is layout.variables:
        return
    if needed_for is not None and layout.trained.issuperset(map(optimizer._var_key, needed_for)):
        return
    used = set(map(id, layout.used))
    for slot in layout.variables:
        if id(slot) not in used:
            layout.new.add(unwrap(slot))  # the access allocates it
    vars(optimizer)["_variables"] = layout.variables


@contextlib.contextmanager
def listing(optimizer: keras.optimizers.Optimizer, count: int) -> Iterator[None]:
    """Returns a context in which `optimizer.variables` fits `count` stored values.

    A file may hold either the used variables or all variables. The optimizer lists the used ones if
    there are `count` of them, and otherwise all. Its earlier list is restored afterwards, since the
    other ranks may not load anything.
    """
    layout = _OptimizerInfo(optimizer).layout
    if layout is None:
        yield
        return
    before = optimizer._variables
    vars(optimizer)["_variables"] = layout.used if count == len(layout.used) else layout.variables
    try:
        yield
    finally:
        vars(optimizer)["_variables"] = before


def count_slots(optimizer: keras.optimizers.Optimizer, trained: Sequence[keras.Variable]) -> int:
    """Returns how many variables `build` would add to an optimizer, without allocating them."""

    def count() -> int:
        copy = type(optimizer).from_config(optimizer.get_config() | {"learning_rate": 0.0})
        before = len(copy.variables)
        with keras.StatelessScope(initialize_variables=False):
            copy.build(list(trained))
        return len(copy.variables) - before

    with ThreadPoolExecutor(1, "tfdist-build") as thread:
        return thread.submit(count).result()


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
