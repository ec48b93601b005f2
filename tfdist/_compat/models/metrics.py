"""Builds and reads the metrics of a compiled model."""

from __future__ import annotations

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3


def build_metrics(model: keras.Model, batch: tuple[object, object, object]) -> None:
    """Builds the metrics without running a step."""
    if KERAS_3:
        model._symbolic_build(data_batch=batch)
        return
    if model.compiled_loss.built and (
        model.compiled_metrics is None or model.compiled_metrics.built
    ):
        return  # within an epoch, a rank may not have the weights to call the model
    outputs = model(batch[0], training=False)
    if not model.compiled_loss.built:
        model.compiled_loss.build(outputs)
    if model.compiled_metrics is not None and not model.compiled_metrics.built:
        model.compiled_metrics.build(
            outputs, model.compiled_metrics._conform_to_outputs(outputs, batch[1])
        )


def declared_metrics(model: keras.Model) -> list[object]:
    """Returns the names, functions and objects that `compile` was given as metrics."""
    compiled = model._compile_metrics if KERAS_3 else model.compiled_metrics
    if compiled is None:
        return []
    metrics = tf.nest.flatten([compiled._user_metrics, compiled._user_weighted_metrics])
    return [metric for metric in metrics if metric is not None]


def metric_results(model: keras.Model) -> dict[str, float]:
    """Returns the current results of the model's scalar metrics."""
    if KERAS_3:
        return {
            name: float(value)
            for name, value in model.get_metrics_result().items()
            if np.ndim(value) == 0
        }
    return {metric.name: float(metric.result()) for metric in model.metrics}


def metric_variables(model: keras.Model) -> list[keras.Variable]:
    """Returns the variables that the model's metrics have created so far."""
    if KERAS_3:
        return model.metrics_variables
    return [variable for metric in model.metrics for variable in metric.variables]
