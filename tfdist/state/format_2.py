"""Upgrades checkpoints of format 2, which 0.1.0 wrote.

It differs from format 3 in three ways: names in the signature still have Keras's counters, only the optimizer that the model was
compiled with is saved, and some optimizers had fewer state variables.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

import numpy as np

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.optimizers.slots import added_slots
from tfdist._compat.variables import extra_optimizers
from tfdist.state.placement import saved_by
from tfdist.state.training_state import build_optimizer, training_variables, variables_of_optimizer


def upgrade_signature(saved: Sequence[str], model: keras.Model) -> list[str]:
    """The signature as format 3 has it; optimizers that the file knows nothing of are taken from the model."""
    others = [type(each).__name__ for optimizer in extra_optimizers(model) for each in nested(optimizer)]
    classes = [entry for entry in saved if " " not in entry]
    return [*classes, *others, *(re.sub(r"_\d+", "", entry) for entry in saved if " " in entry)]


def upgrade_arrays(saved: Mapping[str, np.ndarray], model: keras.Model) -> dict[str, np.ndarray]:
    """The arrays as format 3 numbers them, for a model whose signature is that of the file; builds the model's optimizer."""
    with model.distribute_strategy.scope():
        for each in nested(model.optimizer):
            build_optimizer(model, each)
    others, added = extra_optimizers(model), added_slots(model.optimizer)
    unsaved = {id(variable) for optimizer in others for variable in variables_of_optimizer(optimizer)}
    arrays = {name: saved[name] for name in ("random", "metrics") if name in saved}
    # Without weights to be built with, the other optimizers are built by their first step, as they were in 0.1.0.
    arrays |= {f"trained{number}": np.zeros(0, int) for number in range(1, len(others) + 1)}
    position = 0
    for index, variable in enumerate(training_variables(model)):
        if id(variable) in added:
            arrays[f"v{index}"] = np.zeros(variable.shape, variable.dtype.as_numpy_dtype)
        elif id(variable) in unsaved:
            arrays[f"v{index}"] = np.asarray(variable.numpy())
        else:
            name, placement = saved_by(saved.keys(), position)
            arrays[f"{placement.key}{index}"], position = saved[name], position + 1
    return arrays
