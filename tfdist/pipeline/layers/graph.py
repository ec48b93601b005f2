"""The layers of a model as a graph."""

from __future__ import annotations

from typing import NamedTuple

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist.errors import UnsupportedError


class LayerCall(NamedTuple):
    """One call of a layer in a model, or with Keras 3 of an operation, as the `+` of a residual."""

    layer: keras.layers.Layer
    inputs: list[keras.KerasTensor]
    outputs: list[keras.KerasTensor]

    @property
    def num_weights(self) -> int:
        return int(self.layer.count_params()) if isinstance(self.layer, keras.layers.Layer) else 0


def layer_calls(model: keras.Model) -> list[LayerCall]:
    """The calls of a Sequential or Functional model's layers, in topological order, without the inputs."""
    functional = _functional(model)
    if functional is None:
        raise UnsupportedError(
            "A pipeline needs a Functional model, or a Sequential one with an Input.", model=type(model).__name__
        )
    nodes = [node for depth in sorted(functional._nodes_by_depth, reverse=True) for node in functional._nodes_by_depth[depth]]
    if KERAS_3:
        calls = [LayerCall(node.operation, list(node.input_tensors), list(node.outputs)) for node in nodes]
    else:
        calls = [LayerCall(node.layer, tf.nest.flatten(node.keras_inputs), tf.nest.flatten(node.outputs)) for node in nodes]
    return [call for call in calls if not isinstance(call.layer, keras.layers.InputLayer)]


def model_ends(model: keras.Model) -> tuple[list[keras.KerasTensor], list[keras.KerasTensor]]:
    """A model's symbolic inputs and outputs."""
    functional = _functional(model)
    return list(tf.nest.flatten(functional.inputs)), list(tf.nest.flatten(functional.outputs))


def output_names(model: keras.Model) -> list[str]:
    """The names of a model's outputs, by which losses and metrics may be given."""
    return list(_functional(model).output_names)


def inputs_of(model: keras.Model, x: object) -> list[tf.Tensor]:
    """A batch's inputs in the order of `model_ends`, with the types and ranks that a model's call would give them."""
    functional = _functional(model)
    if KERAS_3:
        return list(tf.nest.flatten(functional._standardize_inputs(x)))
    flat = functional._flatten_to_reference_inputs(x)
    return [functional._conform_to_reference_input(t, ref_input=r) for t, r in zip(flat, functional.inputs, strict=True)]


def outputs_like(model: keras.Model, outputs: list[tf.Tensor]) -> object:
    """Outputs, in the order of `model_ends`, in the structure that a model's call gives."""
    functional = _functional(model)
    return tf.nest.pack_sequence_as(functional._outputs_struct if KERAS_3 else functional._nested_outputs, outputs)


def _functional(model: keras.Model) -> keras.Model:
    found = getattr(model, "_functional", None) if KERAS_3 and isinstance(model, keras.Sequential) else model
    return found if hasattr(found, "_nodes_by_depth") and getattr(found, "inputs", None) else None
