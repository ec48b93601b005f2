"""Finds the arrays of a checkpoint that training is not expected to change."""

from __future__ import annotations

from collections.abc import Mapping

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import unwrap
from tfdist.state.checkpoint_file import Shard
from tfdist.state.checksums import checksums_of_values
from tfdist.state.training_state import training_variables


def frozen_checksums(model: keras.Model, state: Mapping[str, Shard]) -> dict[str, int]:
    """Returns the checksums of this rank's shards of the non-trainable weights, by key.

    They include the copies among the best weights of `EarlyStopping`.
    """
    weights = map(unwrap, model.non_trainable_weights)
    frozen = {id(weight) for weight in weights if weight.dtype != tf.string}
    variables = training_variables(model)
    keys = [f"v{index}" for index, variable in enumerate(variables) if id(variable) in frozen]
    indices = {str(i) for i, weight in enumerate(model.weights) if id(unwrap(weight)) in frozen}
    keys += [key for key in state if key.startswith("best") and key.partition(".")[2] in indices]

    # Weights that differ by rank have other keys.
    keys = [key for key in keys if key in state]
    checksums = checksums_of_values(state[key].values for key in keys)
    return dict(zip(keys, checksums, strict=True))
