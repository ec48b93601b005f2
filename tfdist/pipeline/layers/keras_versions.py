"""The training internals of Keras that a pipeline uses, for Keras 2 and Keras 3."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from typing import NamedTuple

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.learning_rate import count_variable
from tfdist._compat.variable_info import SubstituteInfo
from tfdist._compat.variables import first_copy, unwrap
from tfdist.pipeline.layers.graph import outputs_like
from tfdist.pipeline.layers.group import LayerGroup


class LayerLoss(NamedTuple):
    """A float32 loss, and the name of the layer that added it."""

    layer: str
    value: tf.Tensor


def call_with_weights(
    model: LayerGroup, inputs: list[tf.Tensor], weights: list[tf.Tensor]
) -> tuple[list[tf.Tensor], list[LayerLoss]]:
    """Returns a stage's training outputs and losses, with `weights` as its trainable variables."""
    if not KERAS_3:
        with _in_attributes(model, weights):
            outputs = model(inputs, training=True)
            return list(tf.nest.flatten(outputs)), _with_layer_names(model, model.losses)
    variables = [first_copy(unwrap(variable)) for variable in model.non_trainable_variables]
    before = [variable.read_value() for variable in variables]
    outputs, after, losses = model.stateless_call(
        weights, before, inputs, training=True, return_losses=True
    )
    for variable, old, new in zip(variables, before, after, strict=True):
        if new is not old:
            variable.assign(new, read_value=False)
    return list(tf.nest.flatten(outputs)), _with_layer_names(model, losses)


def _with_layer_names(model: LayerGroup, losses: list[tf.Tensor]) -> list[LayerLoss]:
    """Names the losses of the last call; weight regularizers get the name of the stage."""
    names: dict[int, str] = {}
    for layer in model._flatten_layers():
        loss_ids = layer._loss_ids if KERAS_3 else map(id, layer._losses)
        names.update(dict.fromkeys(loss_ids, layer.name))
    return [
        LayerLoss(names.get(id(loss), str(model.name)), tf.cast(loss, tf.float32))
        for loss in losses
    ]


@contextlib.contextmanager
def _in_attributes(model: LayerGroup, weights: list[tf.Tensor]) -> Iterator[None]:
    """Substitutes tensors for variables in the attributes and regularizers of Keras 2 layers."""
    values = {
        id(variable): weight
        for variable, weight in zip(model.trainable_variables, weights, strict=True)
    }
    changed = []
    for layer in model._flatten_layers():
        attributes = vars(layer)
        for name, original in list(attributes.items()):
            if id(original) in values:
                changed.append((attributes, name, original))
                weight = values[id(original)]
                # A layer in half precision reads its variable in that type.
                if hasattr(original, "_should_cast"):
                    weight = tf.cast(weight, layer.compute_dtype)
                attributes[name] = weight
                SubstituteInfo(attributes[name]).variable = original
        # In a wrapped function, `add_loss` appends to the tensors of earlier traces.
        if "_losses" in attributes:
            changed.append((attributes, "_losses", attributes["_losses"]))
            attributes["_losses"] = []
        losses = attributes.get("_callable_losses")
        if losses:
            changed.append((attributes, "_callable_losses", losses))
            if id(layer) in model.regularized:
                attributes["_callable_losses"] = []
            else:
                attributes["_callable_losses"] = [_loss_with(loss, values) for loss in losses]

    try:
        yield
    finally:
        for attributes, name, original in changed:
            attributes[name] = original


def _loss_with(loss: object, values: dict[int, tf.Tensor]) -> object:
    """Substitutes a tensor for the variable in the nested partials of a Keras 2 regularizer."""
    if not isinstance(loss, functools.partial):
        return loss
    return functools.partial(
        loss.func, *(values[id(a)] if id(a) in values else _loss_with(a, values) for a in loss.args)
    )


def loss_of(
    model: keras.Model, outputs: list[tf.Tensor], y: object, sample_weight: object, extra: tf.Tensor
) -> tf.Tensor:
    """Computes the loss of a `PipelineModel`, divided by the number of replicas as in Keras.

    `extra` is the sum of the layers' losses.
    """
    # `compute_loss` also updates the loss metric, and a mean over no samples is NaN.
    if not KERAS_3:
        extra = tf.where(tf.shape(outputs[0])[0] > 0, extra, tf.zeros_like(extra))
    model._extra_losses = [extra]
    try:
        return model.compute_loss(None, y, outputs_like(model.model, outputs), sample_weight)
    finally:
        model._extra_losses = None


def update_metrics(
    model: keras.Model, loss: tf.Tensor, outputs: list[tf.Tensor], y: object, sample_weight: object
) -> None:
    """Updates the metrics with a minibatch."""
    if KERAS_3:
        samples = tf.shape(outputs[0])[0]
        undivided = loss * tf.cast(tf.distribute.get_strategy().num_replicas_in_sync, loss.dtype)
        model._loss_tracker.update_state(
            tf.where(samples > 0, undivided, tf.zeros_like(undivided)), sample_weight=samples
        )
    model.compute_metrics(None, y, outputs_like(model.model, outputs), sample_weight)


def loss_scale(optimizer: keras.optimizers.Optimizer) -> tf.Tensor:
    """Returns the optimizer's current loss scale."""
    scale = optimizer.scale_loss(tf.ones([])) if KERAS_3 else getattr(optimizer, "loss_scale", 1.0)
    return tf.cast(scale, tf.float32)


def rescale(
    optimizer: keras.optimizers.Optimizer,
    gradients: list[tf.Tensor],
    scale: tf.Tensor | None = None,
) -> list[tf.Tensor]:
    """Unscales gradients by `scale` or, if it is None, scales them for the update.

    The loss scale may change between a backward pass and its update.
    """
    if not hasattr(optimizer, "dynamic_growth_steps") or (scale is None and not KERAS_3):
        return gradients
    # Keras 3 divides by the current scale.
    factor = loss_scale(optimizer) if scale is None else 1.0 / scale
    return [
        None if gradient is None else gradient * tf.cast(factor, gradient.dtype)
        for gradient in gradients
    ]


def step_number(optimizer: keras.optimizers.Optimizer) -> tf.Tensor:
    """Returns an int64 copy of the optimizer's step count."""
    return tf.cast(first_copy(count_variable(optimizer)).read_value() + 0, tf.int64)


def build_metrics(model: keras.Model, batch: tuple[object, object, object]) -> None:
    """Builds the metrics, which Keras reads before the first minibatch reaches the last stage."""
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
