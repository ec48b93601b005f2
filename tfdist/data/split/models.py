"""Decides whether a model's results depend on which samples share a batch.

If they do not, `shard_input` may form other batches than one process would, and so read or send
less.
"""

from __future__ import annotations

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.models.metrics import declared_metrics
from tfdist.graph.user_code import is_keras_module
from tfdist.spmd.rules.keras_layers import is_per_sample_model
from tfdist.spmd.rules.keras_losses import is_per_sample_function, is_per_sample_loss

_MEANS = ("auto", "mean", "sum_over_batch_size")
_RESOLVED_BY_KERAS = ("acc", "accuracy", "ce", "crossentropy")


def is_per_sample(model: keras.Model) -> bool:
    """Returns whether a model's layers and losses treat each sample alone."""
    for function in _losses_of(model):
        if not is_per_sample_function(function) and not is_per_sample_loss(function, None):
            return False
    return is_per_sample_model(model)


def evaluates_any_batches(model: keras.Model) -> bool:
    """Returns whether `evaluate` gives the same result, up to rounding, for any batching.

    Keras averages the losses of the batches, weighted by batch size. That is the mean over all
    samples only if each loss is an unmasked mean over its batch. Models with several outputs are
    excluded, since some versions of Keras average their losses without weights.
    """
    losses = _losses_of(model)
    outputs = getattr(model, "outputs", None) or ()
    return (
        len(losses) == 1
        and len(outputs) <= 1
        and getattr(losses[0], "reduction", "mean") in _MEANS
        and getattr(losses[0], "_fn_kwargs", {}).get("ignore_class") is None
        and is_per_sample(model)
        and not any(map(_depends_on_batch, model._flatten_layers()))
        and all(map(_adds_samples, declared_metrics(model)))
    )


def _losses_of(model: keras.Model) -> list[object]:
    losses = tf.nest.flatten(getattr(model, "loss", None))
    return [keras.losses.get(loss) for loss in losses if loss]


def _depends_on_batch(layer: keras.layers.Layer) -> bool:
    masks = getattr(layer, "mask_zero", False) or isinstance(layer, keras.layers.Masking)
    # Keras 2 keeps a `training=True` of the model's definition in `evaluate`.
    trains = any(getattr(node, "call_kwargs", {}).get("training") for node in layer._inbound_nodes)
    return masks or trains or getattr(layer, "activity_regularizer", None) is not None


def _adds_samples(metric: object) -> bool:
    if isinstance(metric, str):
        if metric.lower() in _RESOLVED_BY_KERAS:
            return True
        metric = keras.metrics.get(metric)
    if not isinstance(metric, keras.metrics.Metric):
        return is_per_sample_function(metric)
    if hasattr(metric, "_fn"):
        return is_per_sample_loss(metric, None)
    return is_keras_module(type(metric).__module__)
