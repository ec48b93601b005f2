"""Optimizer state that was added after 0.1.0, and is therefore missing in files saved by that release."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.variables import optimizer_variables


def added_slots(optimizer: keras.optimizers.Optimizer) -> set[int]:
    """The ids of those variables, also of inner optimizers. Each class lists in `slots_since_1_0` slots that may restart at 0."""
    return {id(slot) for each in nested(optimizer) for name in getattr(each, "slots_since_1_0", ()) for slot in each.slots(name)}


def with_added_slots(optimizer: keras.optimizers.Optimizer, store: Mapping[str, np.ndarray]) -> Mapping[str, np.ndarray]:
    """What Keras has saved of an optimizer, with zeros for the slots that 0.1.0 did not have; any other store as it is.

    Keras loads by position, and skips the whole state if the number of variables differs.
    """
    variables, added = optimizer_variables(optimizer), added_slots(optimizer)
    if not added or len(store.keys()) != len(variables) - len(added):
        return store
    saved = (store[str(index)] for index in range(len(store.keys())))
    values = (np.zeros(each.shape, each.dtype.as_numpy_dtype) if id(each) in added else next(saved) for each in variables)
    return {str(index): value for index, value in enumerate(values)}
