"""The layers of a model as a graph."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Iterable
from typing import NamedTuple

import tensorflow as tf

from tfdist._compat.keras_version import keras, keras_module
from tfdist._compat.models.graph import (
    enter_model,
    functional_of,
    has_autocast_scope,
    layer_of,
    Node,
    run_node,
    symbolic_arguments,
    symbolic_inputs,
)
from tfdist.errors import UnsupportedError
from tfdist.graph.user_code import is_keras_module


@dataclasses.dataclass(eq=False)
class Edge:
    """A tensor of the graph.

    Keras's symbolic tensors would not tell two calls of a nested model apart.
    """

    symbolic: keras.KerasTensor


class LayerCall(NamedTuple):
    """One call of a layer in a model.

    With Keras 3 it may also be a call of an operation, such as the `+` of a residual connection.
    """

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
    """Returns whether a layer is a Functional model, or a Sequential one with known inputs."""
    return isinstance(model, keras.Model) and functional_of(model) is not None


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
    by_depth = functional_of(model)._nodes_by_depth
    edges = {id(tensor): Edge(tensor) for tensor in inputs}
    calls = []
    first = list(edges.values())
    for node in (node for depth in sorted(by_depth, reverse=True) for node in by_depth[depth]):
        layer = layer_of(node)
        symbolic = tf.nest.flatten(node.outputs)
        if isinstance(layer, keras.layers.InputLayer):
            continue
        taken = [edges[id(tensor)] for tensor in symbolic_inputs(node)]
        if inline and _can_inline(layer, node):
            inner = graph_of(layer, inline=True)
            head = inner.calls[0]
            made = inner.outputs
            run = functools.partial(_enter, node, inner)
            calls.append(
                LayerCall(head.layer, taken, [*inner.inputs, *head.outputs], run, layer.name)
            )
            calls += [call._replace(outer=layer.name) for call in inner.calls[1:]]
        else:
            made = list(map(Edge, symbolic))
            calls.append(
                LayerCall(layer, taken, made, functools.partial(run_node, node), layer.name)
            )
        edges.update(zip(map(id, symbolic), made, strict=True))
    if has_autocast_scope(model):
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


def _enter(
    node: Node, graph: Graph, tensors: list[tf.Tensor], training: bool | None
) -> list[tf.Tensor]:
    """Converts inputs as a nested model's call does, and runs its first layer.

    Returns the converted inputs, followed by that layer's outputs.
    """
    inputs = enter_model(node, tensors)
    first = graph.calls[0]
    taken = [inputs[graph.inputs.index(edge)] for edge in first.inputs]
    return [*inputs, *first.run(taken, training)]


def _can_inline(model: keras.layers.Layer, node: Node) -> bool:
    """Returns whether a call of a nested model does nothing but run its layers."""
    if not has_graph(model) or any(
        getattr(model, name, None)
        for name in ("activity_regularizer", "_remat_mode", "_callable_losses")
    ):
        return False

    args, kwargs = symbolic_arguments(node)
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


def model_ends(model: keras.Model) -> tuple[list[keras.KerasTensor], list[keras.KerasTensor]]:
    """Returns a model's symbolic inputs and outputs."""
    functional = functional_of(model)
    return list(tf.nest.flatten(functional.inputs)), list(tf.nest.flatten(functional.outputs))


def output_names(model: keras.Model) -> list[str]:
    """Returns the names of a model's outputs, by which losses and metrics may be given."""
    return list(functional_of(model).output_names)
