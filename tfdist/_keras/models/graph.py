"""The layers of a model as a graph."""

import functools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import tensorflow as tf

from tfdist._keras.layers.finishing import finish_layers
from tfdist._keras.variables import variable_path
from tfdist._keras.version import keras, KERAS_3


class LayerCall(NamedTuple):
    """One call of a layer in a model, or with Keras 3 of an operation, as the `+` of a residual."""

    layer: Any
    inputs: list[Any]
    outputs: list[Any]

    @property
    def num_weights(self) -> int:
        return int(self.layer.count_params()) if isinstance(self.layer, keras.layers.Layer) else 0


def layer_calls(model: Any) -> list[LayerCall]:
    """The calls of a Sequential or Functional model's layers, each after those whose outputs it takes; inputs are left out."""
    functional = _functional(model)
    if functional is None:
        raise ValueError(
            "A pipeline is cut from a Sequential model with an Input, or a Functional one, whose layers are known. Received: "
            f"{type(model).__name__} {model.name!r}."
        )
    nodes = [node for depth in sorted(functional._nodes_by_depth, reverse=True) for node in functional._nodes_by_depth[depth]]
    calls = [_call(node) for node in nodes]
    return [call for call in calls if not isinstance(call.layer, keras.layers.InputLayer)]


def model_ends(model: Any) -> tuple[list[Any], list[Any]]:
    """A model's symbolic inputs and outputs."""
    functional = _functional(model)
    return list(tf.nest.flatten(functional.inputs)), list(tf.nest.flatten(functional.outputs))


def output_names(model: Any) -> list[str]:
    """The names of a model's outputs, by which losses and metrics may be given."""
    return list(_functional(model).output_names)


def inputs_of(model: Any, x: Any) -> list[Any]:
    """A batch's inputs in the order of `model_ends`, with the types and ranks that a model's call would give them."""
    functional = _functional(model)
    if KERAS_3:
        return list(tf.nest.flatten(functional._standardize_inputs(x)))
    flat = functional._flatten_to_reference_inputs(x)
    return [functional._conform_to_reference_input(t, ref_input=r) for t, r in zip(flat, functional.inputs, strict=True)]


def outputs_like(model: Any, outputs: list[Any]) -> Any:
    """Outputs, in the order of `model_ends`, in the structure that a model's call gives."""
    functional = _functional(model)
    return tf.nest.pack_sequence_as(functional._outputs_struct if KERAS_3 else functional._nested_outputs, outputs)


def copy_on_devices(model: Any, devices: Mapping[str, str], placing_on: Callable[[str], Any]) -> Any:
    """The same model with layers of its own, whose variables are made on devices, given by the layer's name."""
    _check_sharing(model)

    def copy(layer: Any) -> Any:
        device = devices.get(layer.name)
        if device is None or not isinstance(layer, keras.layers.Layer):
            return layer.__class__.from_config(layer.get_config())
        with placing_on(device):
            made = layer.__class__.from_config(layer.get_config())
        build = made.build

        @functools.wraps(build)  # Keras 3 looks at its arguments
        def build_there(*args: Any, **kwargs: Any) -> Any:
            with placing_on(device):
                return build(*args, **kwargs)

        object.__setattr__(made, "build", build_there)
        return made

    copied = keras.models.clone_model(model, clone_function=copy)
    copied.set_weights(model.get_weights())
    finish_layers(copied)
    return copied


def _check_sharing(model: Any) -> None:
    owners: dict[int, Any] = {}
    for layer in {id(call.layer): call.layer for call in layer_calls(model)}.values():
        for variable in getattr(layer, "trainable_variables", ()):
            owner = owners.setdefault(id(variable), layer)
            if owner is not layer:
                raise ValueError(
                    "Two layers of a pipeline cannot share weights, since each is on its stage's device. Put both into one layer, "
                    "or call one layer twice and give `balance` as a list that keeps both calls in one stage. Received: "
                    f"{layer.name!r} with {variable_path(variable)} of {owner.name!r}."
                )


def _functional(model: Any) -> Any:
    found = getattr(model, "_functional", None) if KERAS_3 and isinstance(model, keras.Sequential) else model
    return found if hasattr(found, "_nodes_by_depth") and getattr(found, "inputs", None) else None


def _call(node: Any) -> LayerCall:
    if KERAS_3:
        return LayerCall(node.operation, list(node.input_tensors), list(node.outputs))
    return LayerCall(node.layer, list(tf.nest.flatten(node.keras_inputs)), list(tf.nest.flatten(node.outputs)))
