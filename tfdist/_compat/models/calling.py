"""Calls layers outside of Keras's own step, as the stages of a pipeline do."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator, Set
from typing import NamedTuple

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.variable_info import SubstituteInfo
from tfdist._compat.variables import first_copy, unwrap


class LayerLoss(NamedTuple):
    """A float32 loss, and the name of the layer that added it."""

    layer: str
    value: tf.Tensor


def call_with_weights(
    model: keras.layers.Layer,
    inputs: list[tf.Tensor],
    weights: list[tf.Tensor],
    regularized: Set[int],
) -> tuple[list[tf.Tensor], list[LayerLoss]]:
    """Returns the outputs and losses of a training call, with `weights` as trainable variables.

    `regularized` has the ids of the layers whose weight losses are left out. Keras 3 asks the
    model's `_get_regularization_losses` instead.
    """
    if not KERAS_3:
        with _in_attributes(model, weights, regularized):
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


@contextlib.contextmanager
def call_context(layer: keras.layers.Layer, training: bool | None) -> Iterator[None]:
    """Makes the calls of sublayers in this context part of one call of `layer`.

    Keras 3's `stateless_call` does not group them in this way, so a sublayer's second call would
    clear the losses of its first.
    """
    if not KERAS_3:
        yield
        return
    layer._get_call_context().training = training
    try:
        yield
    finally:
        layer._maybe_reset_call_context()


def _with_layer_names(model: keras.layers.Layer, losses: list[tf.Tensor]) -> list[LayerLoss]:
    """Names the losses of the last call; weight regularizers get the name of `model`."""
    names: dict[int, str] = {}
    for layer in model._flatten_layers():
        loss_ids = layer._loss_ids if KERAS_3 else map(id, layer._losses)
        names.update(dict.fromkeys(loss_ids, layer.name))
    return [
        LayerLoss(names.get(id(loss), str(model.name)), tf.cast(loss, tf.float32))
        for loss in losses
    ]


@contextlib.contextmanager
def _in_attributes(
    model: keras.layers.Layer, weights: list[tf.Tensor], regularized: Set[int]
) -> Iterator[None]:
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
            if id(layer) in regularized:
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
