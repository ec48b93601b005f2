"""Reads the graph of a Functional model, whose nodes are the calls of its layers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3, keras_module

Node: TypeAlias = "keras.src.ops.node.Node"
Arguments: TypeAlias = tuple[Sequence[object], dict[str, object]]


def functional_of(model: keras.Model) -> keras.Model:
    """Returns the model that holds a model's graph; None if it has none."""
    functional = model
    if KERAS_3 and isinstance(model, keras.Sequential):
        functional = getattr(model, "_functional", None)
    if hasattr(functional, "_nodes_by_depth") and getattr(functional, "inputs", None):
        return functional
    return None


def inputs_of(model: keras.Model, x: object) -> list[tf.Tensor]:
    """Returns a batch's inputs in the order of the model's, with their dtypes and ranks."""
    functional = functional_of(model)
    if KERAS_3:
        return list(tf.nest.flatten(functional._standardize_inputs(x)))
    flat = functional._flatten_to_reference_inputs(x)
    return [
        functional._conform_to_reference_input(tensor, ref_input=reference)
        for tensor, reference in zip(flat, functional.inputs, strict=True)
    ]


def outputs_like(model: keras.Model, outputs: list[tf.Tensor]) -> object:
    """Packs a flat list of outputs into the structure that a model's call returns."""
    functional = functional_of(model)
    return tf.nest.pack_sequence_as(
        functional._outputs_struct if KERAS_3 else functional._nested_outputs, outputs
    )


def layer_of(node: Node) -> keras.layers.Layer:
    """Returns the layer that a node calls; with Keras 3, it may be an operation."""
    return node.operation if KERAS_3 else node.layer


def symbolic_inputs(node: Node) -> list[keras.KerasTensor]:
    """Returns the symbolic tensors among a node's arguments."""
    return node.input_tensors if KERAS_3 else node.keras_inputs


def symbolic_arguments(node: Node) -> Arguments:
    """Returns the positional and keyword arguments with which a node was created."""
    if KERAS_3:
        return node.arguments.args, node.arguments.kwargs
    return node.call_args, node.call_kwargs


def fill_arguments(node: Node, tensors: list[tf.Tensor]) -> Arguments:
    """Returns a node's arguments, with `tensors` in place of its `symbolic_inputs`."""
    if KERAS_3:
        return node.arguments.fill_in(dict(zip(map(id, node.input_tensors), tensors, strict=True)))
    return node.map_arguments(
        {
            key: [tensor] * len(tensors)
            for key, tensor in zip(node.flat_input_ids, tensors, strict=True)
        }
    )


def run_node(node: Node, tensors: list[tf.Tensor], training: bool | None) -> list[tf.Tensor]:
    """Calls a node's layer as its model would, and returns the flat outputs."""
    layer = layer_of(node)
    args, kwargs = fill_arguments(node, tensors)
    if not KERAS_3:
        return list(tf.nest.flatten(layer(*args, **kwargs)))
    # Until Keras 3.15, a model's `training` overrides that of the call.
    with_mode = getattr(keras_module("src.models.functional"), "operation_fn", None)
    call = with_mode(layer, training=training) if with_mode else layer
    return list(keras.tree.flatten(call(*args, **kwargs)))


def enter_model(node: Node, tensors: list[tf.Tensor]) -> list[tf.Tensor]:
    """Returns the inputs, with their masks, that a node's nested model passes to its layers."""
    model = layer_of(node)
    (x,), kwargs = fill_arguments(node, tensors)
    masks = tf.nest.flatten(kwargs.get("mask"))
    if KERAS_3 and kwargs.get("mask") is None:
        masks = list(map(mask_of, tf.nest.flatten(x)))
    if KERAS_3 and model._convert_input_args:
        x = tf.nest.map_structure(
            lambda value: model.dtype_policy.convert_input(
                value, model.autocast, model.input_dtype
            ),
            x,
        )
    inputs = inputs_of(model, x)
    for tensor, mask in zip(inputs, masks, strict=False):
        if mask is not None:
            attach_mask(tensor, mask)
    return inputs


def has_autocast_scope(model: keras.Model) -> bool:
    """Returns whether a model calls its layers in an `AutocastScope` of its compute dtype."""
    return bool(KERAS_3) and model.compute_dtype != model.variable_dtype


def mask_of(tensor: tf.Tensor) -> tf.Tensor | None:
    """Returns a tensor's mask, a Python attribute that does not cross traced functions."""
    return getattr(tensor, "_keras_mask", None)


def attach_mask(tensor: tf.Tensor, mask: tf.Tensor) -> None:
    """Lets the layers that are called with a tensor find a mask."""
    tensor._keras_mask = mask
