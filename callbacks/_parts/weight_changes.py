"""Detects that a script has changed a model's weights between two calls of `fit`."""

from __future__ import annotations

from typing import TypeAlias

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.models.metrics import metric_variables
from tfdist._compat.variables import unwrap
from tfdist.comm.process_group import ProcessGroup
from tfdist.state.checksums import checksums_of_values
from tfdist.state.training_state import shard_of

# By the index of a weight, and the span of it that this rank holds.
WeightChecksums: TypeAlias = dict[tuple[int, range], int]


def weight_checksums(model: keras.Model, group: ProcessGroup) -> WeightChecksums:
    """Returns the checksums of this rank's shards. This is a collective."""
    # Keras 2 lists the variables of metrics among the weights, and `evaluate` changes them.
    of_metrics = {id(unwrap(variable)) for variable in metric_variables(model)}
    shards = {
        index: shard_of(weight, group)
        for index, weight in enumerate(map(unwrap, model.weights))
        if id(weight) not in of_metrics and weight.dtype != tf.string
    }
    checksums = checksums_of_values(shard.flat() for shard in shards.values())
    keys = [(index, shard.span) for index, shard in shards.items()]
    return dict(zip(keys, checksums, strict=True))


def has_changed(before: WeightChecksums, model: keras.Model, group: ProcessGroup) -> bool:
    """Returns whether any rank holds other values than `before`. This is a collective."""
    now = weight_checksums(model, group)
    differs = any(now[key] != before[key] for key in now.keys() & before.keys())
    return bool(int(group.barrier(lambda: "compare the weights with the last fit's", int(differs))))
