"""`use_ema` in federated averaging: an average of the common weights, updated once per round."""

from __future__ import annotations

import tensorflow as tf

from tfdist._compat.behavior import keras_behavior
from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.optimizers.slots import index_of
from tfdist._compat.variables import first_copy, unwrap
from tfdist.errors import UnsupportedError
from tfdist.state.store import assign
from tfdist.step.model_partition import ModelPartition


def check_ema(optimizer: keras.optimizers.Optimizer) -> None:
    """Refuses `ema_overwrite_frequency`, which would overwrite the weights within a round."""
    for inner in nested(optimizer):
        if not getattr(inner, "use_ema", False):
            continue
        frequency = getattr(inner, "ema_overwrite_frequency", None)
        if frequency:
            raise UnsupportedError(
                "FederatedAveraging averages over rounds, but `ema_overwrite_frequency` counts a "
                "client's steps: omit it.",
                ema_overwrite_frequency=frequency,
            )


def update_ema(model: keras.Model, partition: ModelPartition) -> None:
    """Moves the averages toward the weights, as one step of Keras does."""
    for optimizer in nested(model.optimizer):
        averages = vars(optimizer).get("_model_variables_moving_average")
        if averages:
            pairs = []
            for weight in model.trainable_weights:
                average = averages[index_of(optimizer, weight)]
                if average is not None:
                    pairs.append((partition.held(unwrap(average)), partition.held(unwrap(weight))))

            # Keras 3 recognizes the first update of the averages by the step count, which each
            # client resets. They start at zero, so test for that instead.
            is_first = keras_behavior().ema_starts_at_zero and not any(
                tf.math.count_nonzero(first_copy(average)) for average, _ in pairs
            )
            momentum = 0.0 if is_first else optimizer.ema_momentum
            for average, weight in pairs:
                assign(
                    average, momentum * first_copy(average) + (1 - momentum) * first_copy(weight)
                )
