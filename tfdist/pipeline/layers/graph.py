"""The layers of a model as a graph."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3, keras_module
from tfdist.errors import UnsupportedError
from tfdist.graph.user_code import is_keras_module


@dataclasses.dataclass(eq=False)
class Edge:
    """A tensor of the graph.

    Keras's symbolic tensors would not tell two calls of a nested model apart.
    """

    symbolic: keras.KerasTensor


class LayerCall(NamedTuple):
    """One call of a layer in a model, or with Keras 3 of an operation, as the `+` of a residual."""

    layer: keras.layers.Layer
    inputs: list[Edge]
    outputs: list[Edge]
    run: Callable[[list[tf.Tensor], bool | None], list[tf.Tensor]]  # (inputs, training) -> outputs
    outer: str  # the name of the top-level layer that it is, or is part of

    @property
    def num_weights(self) -> int:
        return int(self.layer.count_params()) if isinstance(self.layer, keras.layers.Layer) else 0


class Graph(NamedTuple):
    """The calls of a model's layers in topological order, between its inputs and outputs."""

    calls: list[LayerCall]
    inputs: list[Edge]
    outputs: list[Edge]


def has_graph(model: keras.layers.Layer) -> bool:
    """Returns whether it is a Functional model, or a Sequential one with known inputs."""
    return isinstance(model, keras.Model) and _functional(model) is not None


def graph_of(model: keras.Model, *, inline: bool = False) -> Graph:
    """Returns the graph of a model.

    With `inline`, nested models are replaced by their layers wherever that is equivalent.
    """
    if not has_graph(model):
        message = (
            "A pipeline needs a Functional model, a Sequential one with an Input, or one that "
            "defines `pipeline_stages`."
        )
        raise UnsupportedError(message, model=type(model).__name__)
    inputs, outputs = model_ends(model)
    by_depth = _functional(model)._nodes_by_depth
    edges = {id(tensor): Edge(tensor) for tensor in inputs}
    calls = []
    first = list(edges.values())
    for node in (node for depth in sorted(by_depth, reverse=True) for node in by_depth[depth]):
        layer = node.operation if KERAS_3 else node.layer
        symbolic = tf.nest.flatten(node.outputs)
        if isinstance(layer, keras.layers.InputLayer):
            continue
        taken = [
            edges[id(tensor)] for tensor in (node.input_tensors if KERAS_3 else node.keras_inputs)
        ]
        if inline and _can_inline(layer, node):
            inner = graph_of(layer, inline=True)
            head = inner.calls[0]
            made = inner.outputs
            run = functools.partial(_enter, layer, node, inner)
            calls.append(
                LayerCall(head.layer, taken, [*inner.inputs, *head.outputs], run, layer.name)
            )
            calls += [call._replace(outer=layer.name) for call in inner.calls[1:]]
        else:
            made = list(map(Edge, symbolic))
            calls.append(
                LayerCall(layer, taken, made, functools.partial(_run, layer, node), layer.name)
            )
        edges.update(zip(map(id, symbolic), made, strict=True))
    if KERAS_3 and model.compute_dtype != model.variable_dtype:
        calls = [
            call._replace(run=functools.partial(_autocast, model.compute_dtype, call))
            for call in calls
        ]
    return Graph(calls, first, [edges[id(tensor)] for tensor in outputs])


def _autocast(
    dtype: str, call: LayerCall, tensors: list[tf.Tensor], training: bool | None
) -> list[tf.Tensor]:
    """Runs a layer call in its model's autocast scope.

    Only there does a layer with `autocast=False`, such as an embedding, read its weights in full
    precision.
    """
    with keras_module("src.backend.common").AutocastScope(dtype):
        return call.run(tensors, training)


def _arguments(
    node: keras.src.ops.node.Node, tensors: list[tf.Tensor]
) -> tuple[Sequence[object], dict[str, object]]:
    if KERAS_3:
        return node.arguments.fill_in(dict(zip(map(id, node.input_tensors), tensors, strict=True)))
    return node.map_arguments(
        {
            key: [tensor] * len(tensors)
            for key, tensor in zip(node.flat_input_ids, tensors, strict=True)
        }
    )


def _run(
    layer: keras.layers.Layer,
    node: keras.src.ops.node.Node,
    tensors: list[tf.Tensor],
    training: bool | None,
) -> list[tf.Tensor]:
    args, kwargs = _arguments(node, tensors)
    # Until Keras 3.15, a model's `training` overrides that of the call.
    with_mode = None
    if KERAS_3:
        with_mode = getattr(keras_module("src.models.functional"), "operation_fn", None)
    call = with_mode(layer, training=training) if with_mode else layer
    return list((keras.tree if KERAS_3 else tf.nest).flatten(call(*args, **kwargs)))


def _enter(
    model: keras.Model,
    node: keras.src.ops.node.Node,
    graph: Graph,
    tensors: list[tf.Tensor],
    training: bool | None,
) -> list[tf.Tensor]:
    """Converts inputs as a nested model's call does, and runs its first layer.

    Returns the results of both.
    """
    (x,), kwargs = _arguments(node, tensors)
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
    return [
        *inputs,
        *graph.calls[0].run(
            [inputs[graph.inputs.index(edge)] for edge in graph.calls[0].inputs], training
        ),
    ]


def _can_inline(model: keras.layers.Layer, node: keras.src.ops.node.Node) -> bool:
    """Returns whether a call of a nested model does nothing but run its layers."""
    if not has_graph(model) or any(
        getattr(model, name, None)
        for name in ("activity_regularizer", "_remat_mode", "_callable_losses")
    ):
        return False

    args = node.arguments.args if KERAS_3 else node.call_args
    kwargs = node.arguments.kwargs if KERAS_3 else node.call_kwargs
    layers = [call.layer for call in graph_of(model).calls]
    return (
        bool(layers)
        and len(args) == 1
        and sum(value is not None for value in tf.nest.flatten(args)) == len(model_ends(model)[0])
        and all(value is None or name == "mask" for name, value in kwargs.items())
        and all(
            is_keras_module(getattr(getattr(model, name), "__module__", ""))
            for name in ("call", "__call__", "compute_mask")
        )
        and all(
            ids_of([model], kind) == ids_of(layers, kind)
            for kind in ("weights", "trainable_weights")
        )
        and not any(type(layer).__name__ in ("AddLoss", "AddMetric") for layer in layers)
        # A traced function would keep reading variables where they were before they moved to their
        # stage.
        and not any(
            isinstance(layer.call, tf.types.experimental.PolymorphicFunction)
            for layer in model._flatten_layers()
        )
    )


def ids_of(layers: Iterable[keras.layers.Layer], kind: str) -> set[int]:
    """Returns the ids of the variables in an attribute such as "weights"; operations have none."""
    return {id(variable) for layer in layers for variable in getattr(layer, kind, ())}


def mask_of(tensor: tf.Tensor) -> tf.Tensor | None:
    """Returns a tensor's mask, a Python attribute that does not cross traced functions."""
    return getattr(tensor, "_keras_mask", None)


def attach_mask(tensor: tf.Tensor, mask: tf.Tensor) -> None:
    """Lets the layers that are called with a tensor find a mask."""
    tensor._keras_mask = mask


def model_ends(model: keras.Model) -> tuple[list[keras.KerasTensor], list[keras.KerasTensor]]:
    """Returns a model's symbolic inputs and outputs."""
    functional = _functional(model)
    return list(tf.nest.flatten(functional.inputs)), list(tf.nest.flatten(functional.outputs))


def output_names(model: keras.Model) -> list[str]:
    """Returns the names of a model's outputs, by which losses and metrics may be given."""
    return list(_functional(model).output_names)


def inputs_of(model: keras.Model, x: object) -> list[tf.Tensor]:
    """Returns a batch's inputs in `model_ends` order, with the model's dtypes and ranks."""
    functional = _functional(model)
    if KERAS_3:
        return list(tf.nest.flatten(functional._standardize_inputs(x)))
    flat = functional._flatten_to_reference_inputs(x)
    return [
        functional._conform_to_reference_input(t, ref_input=r)
        for t, r in zip(flat, functional.inputs, strict=True)
    ]


def outputs_like(model: keras.Model, outputs: list[tf.Tensor]) -> object:
    """Outputs, in the order of `model_ends`, in the structure that a model's call gives."""
    functional = _functional(model)
    return tf.nest.pack_sequence_as(
        functional._outputs_struct if KERAS_3 else functional._nested_outputs, outputs
    )


def _functional(model: keras.Model) -> keras.Model:
    functional = model
    if KERAS_3 and isinstance(model, keras.Sequential):
        functional = getattr(model, "_functional", None)
    if hasattr(functional, "_nodes_by_depth") and getattr(functional, "inputs", None):
        return functional
    return None
