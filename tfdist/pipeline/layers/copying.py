"""Copies a model onto other devices.

Keras creates a layer's copy from its config, which holds the arguments of the constructor at best.
Later changes are transferred here: frozen sublayers and weights, LoRA, quantization, changed
attributes, vocabularies, the state of seed generators. A layer whose copy still differs is refused.
"""

from __future__ import annotations

import contextlib
import functools
import types
from collections.abc import Iterator, Mapping

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.models.layers import (
    copy_keras_settings,
    own_variables,
    state_classes,
    weight_losses,
)
from tfdist._compat.variables import copies, finalize_layers, first_copy, unwrap, variable_path
from tfdist.errors import UnsupportedError
from tfdist.pipeline.layers.cloning import clone, Placement, refuse_sharing, sublayers
from tfdist.pipeline.layers.graph import graph_of
from tfdist.state.plain_clone import recording_trainable

_STATE = state_classes()
# What all layers have and users may change, under the names of Keras 3 and Keras 2.
_SETTINGS = {
    "_trainable",
    "_supports_masking",
    "_dtype_policy",
    "_compute_dtype_object",
    "activity_regularizer",
}
_SETTINGS |= {"_activity_regularizer", "autocast", "_autocast"}
# What `compile` and `fit` leave on a nested model, and what Keras derives from the names of layers.
_OF_MODELS = {
    "compiled",
    "optimizer",
    "loss",
    "history",
    "compiled_loss",
    "compiled_metrics",
    "input_names",
    "output_names",
}
_OF_MODELS |= {
    "train_function",
    "train_tf_function",
    "test_function",
    "predict_function",
    "inputs",
    "outputs",
}


def copy_on_devices(
    model: keras.Model, devices: Mapping[str, str], placing_on: Placement
) -> keras.Model:
    """Copies a model; `devices` maps each layer's name to the device for its variables."""
    copied = clone(model, devices, placing_on)
    _match_losses(model, copied)
    with recording_trainable(copied):
        for layer, copy in _top_level_pairs(model, copied):
            with placing_on(devices[layer.name]):
                _transfer(layer, copy)
    _check_ties(model, copied)
    if not model.trainable:  # nothing of it is trained, whatever its layers say
        copied.trainable = False
    copy_weights(model, copied)
    return copied


def copy_weights(source: keras.Model, target: keras.Model) -> None:
    """Copies weights from a model to its copy, or back.

    It does not use `set_weights`, since in Keras 2 the order of the weights depends on what is
    frozen.
    """
    for pair in _top_level_pairs(source, target):
        for layer, copy in _nested_pairs(*pair):
            for variable, other in _variable_pairs(layer, copy):
                other.assign(variable.numpy())
    finalize_layers(target)


def _transfer(top: keras.layers.Layer, top_copy: keras.layers.Layer) -> None:
    """Makes a copy and its sublayers equal to the original, except for weight values."""
    pairs = _nested_pairs(top, top_copy)
    counterparts: dict[int, object] = {id(layer): copy for layer, copy in pairs}
    for layer, copy in pairs:
        _repeat_changes_of_weights(layer, copy)
        _match_losses(layer, copy)
        for variable, other in _variable_pairs(layer, copy):
            if counterparts.setdefault(id(variable), other) is not other:
                raise _not_copied(
                    layer,
                    f"shares {variable_path(variable)!r} with another layer, and its copy does not",
                )
            _match_variable(variable, other)
    for layer, copy in pairs:
        for name, value in _attributes_of(layer).items():
            _match_attribute(layer, copy, name, value, counterparts)


def _repeat_changes_of_weights(layer: keras.layers.Layer, copy: keras.layers.Layer) -> None:
    """Repeats quantization and LoRA, which replace and add weights after `build`, on a copy.

    The config of an enclosing layer records neither change.
    """
    mode = getattr(layer, "quantization_mode", None)
    config = getattr(layer, "quantization_config", None)  # since Keras 3.13
    if mode and not copy.quantization_mode and config is not None:
        copy.quantize(mode, config=config)
    elif mode and not copy.quantization_mode:
        copy.quantize(mode)
    if (
        getattr(layer, "lora_enabled", False)
        and not getattr(copy, "lora_enabled", False)
        and hasattr(copy, "enable_lora")
    ):
        copy.enable_lora(layer.lora_rank)  # `lora_alpha` follows with the other attributes


def _match_losses(layer: keras.layers.Layer, copy: keras.layers.Layer) -> None:
    """Makes sure that a layer and its copy have equally many weight losses.

    These losses are bound to the original's weights, so they cannot be transferred.
    """
    losses = weight_losses(layer)
    copied = weight_losses(copy)
    # A regularizer that was set after `build` is in the config, but has no effect.
    if not losses:
        copied.clear()
    if len(losses) != len(copied):
        raise _not_copied(layer, f"has {len(losses)} losses of weights, and its copy {len(copied)}")


def _match_variable(variable: tf.Variable, other: tf.Variable) -> None:
    copy_keras_settings(variable, other)
    original = first_copy(unwrap(variable))
    for component in copies(unwrap(other)):
        # Keras 2's variables of mixed precision wrap TensorFlow's.
        vars(getattr(component, "_variable", component)).update(
            _trainable=original.trainable, _constraint=original.constraint
        )


def _match_attribute(
    layer: keras.layers.Layer,
    copy: keras.layers.Layer,
    name: str,
    value: object,
    counterparts: Mapping[int, object],
) -> None:
    copied_value = vars(copy).get(name)
    state = _state_in(value)
    if not state and _can_be_shared(value):
        vars(copy)[name] = value  # as it is: a setter would pass `trainable` on to sublayers
    elif not state and getattr(value, "__code__", None) != getattr(copied_value, "__code__", None):
        raise _not_copied(layer, f"has a different function as {name!r} than its copy")
    elif any(id(item) in counterparts for item in state):
        expected = [
            id(counterparts[id(item)]) if id(item) in counterparts else None for item in state
        ]
        others = _state_in(copied_value)
        if len(others) != len(state) or any(
            wanted not in (None, id(item)) for wanted, item in zip(expected, others, strict=True)
        ):
            raise _not_copied(layer, f"holds other layers or weights in {name!r} than its copy")
    # Keras 3 does not count a `tf.Variable` as a weight, so nothing trains it, and the copy can
    # share it.
    elif isinstance(value, tf.Variable):
        vars(copy)[name] = value


def _top_level_pairs(
    model: keras.Model, copied: keras.Model
) -> list[tuple[keras.layers.Layer, keras.layers.Layer]]:
    """Pairs layers with their copies by name, or by position if a config omits the name."""
    layers = _layers_by_name(model)
    others = _layers_by_name(copied)
    if layers.keys() == others.keys():
        return [(layer, others[name]) for name, layer in layers.items()]
    return list(zip(layers.values(), others.values(), strict=True))


def _layers_by_name(model: keras.Model) -> dict[str, keras.layers.Layer]:
    layers = [call.layer for call in graph_of(model).calls]
    return {layer.name: layer for layer in layers if isinstance(layer, keras.layers.Layer)}


def _nested_pairs(
    layer: keras.layers.Layer, copy: keras.layers.Layer
) -> list[tuple[keras.layers.Layer, keras.layers.Layer]]:
    """Returns a layer and its sublayers, each with its copy."""
    both = [sublayers(layer), sublayers(copy)]
    kinds = [[type(owner).__name__ for owner in layers[1:]] for layers in both]
    if kinds[0] != kinds[1]:
        raise _not_copied(layer, f"has the sublayers {kinds[0]}, and its copy {kinds[1]}")
    return list(zip(*both, strict=True))


def _variable_pairs(
    layer: keras.layers.Layer, copy: keras.layers.Layer
) -> list[tuple[tf.Variable, tf.Variable]]:
    """Returns the variables of a layer, without those of its sublayers, each with its copy."""
    both = [_sorted_variables(owner) for owner in (layer, copy)]
    kinds = [[_describe(variable) for variable in variables] for variables in both]
    if kinds[0] != kinds[1]:
        raise _not_copied(layer, f"has the weights {kinds[0]}, and its copy {kinds[1]}")
    return list(zip(*both, strict=True))


def _sorted_variables(layer: keras.layers.Layer) -> list[tf.Variable]:
    """Returns a layer's own variables, sorted by the attributes that hold them.

    Quantization changes the order in which Keras lists them.
    """
    names = {id(value): name for name, value in sorted(vars(layer).items())}
    return sorted(
        {id(variable): variable for variable in own_variables(layer)}.values(),
        key=lambda variable: names.get(id(variable), ""),
    )


def _describe(variable: tf.Variable) -> str:
    shape = "" if variable.shape is None else tf.TensorShape(variable.shape)
    suffix = " autocast" if hasattr(variable, "_should_cast") else ""
    return f"{tf.as_dtype(variable.dtype).name}{shape}{suffix}"


def _not_copied(layer: keras.layers.Layer, difference: str) -> UnsupportedError:
    return UnsupportedError(
        "A pipeline trains a copy of each layer, created from its config, and this copy would "
        "differ. Make the change in the layer's constructor or `build`, and return its arguments "
        "from `get_config`.",
        layer=layer.name,
        difference=difference,
    )


def _check_ties(model: keras.Model, copied: keras.Model) -> None:
    pairs = _top_level_pairs(model, copied)
    counterparts = dict[int, tf.Variable]()
    for layer, copy in pairs:
        variables = []
        for inner, inner_copy in _nested_pairs(layer, copy):
            variables.extend(_variable_pairs(inner, inner_copy))
        untied = [
            variable
            for variable, other in variables
            if counterparts.setdefault(id(variable), other) is not other
        ]
        refuse_sharing(layer, untied, [original for original, _ in pairs])


def _attributes_of(layer: keras.layers.Layer) -> dict[str, object]:
    """Returns the attributes that may affect what a layer computes, without bookkeeping.

    The layer's config may omit them or hold outdated values.
    """
    attributes = {
        name: value
        for name, value in vars(layer).items()
        if name not in _bookkeeping() and not name.startswith("_self_")
    }
    # The graph of a functional or sequential model refers to objects by their ids.
    if hasattr(layer, "_nodes_by_depth") or isinstance(layer, keras.Sequential):
        attributes = {
            name: value
            for name, value in attributes.items()
            if name in _SETTINGS or not name.startswith("_")
        }
    if isinstance(layer, keras.Model):
        attributes = {
            name: value
            for name, value in attributes.items()
            if name not in _OF_MODELS and not name.startswith("_compile")
        }
    return attributes


@functools.cache
def _bookkeeping() -> frozenset[str]:
    # The name keeps Keras from using up an automatic one.
    return frozenset({*vars(keras.layers.Layer(name="empty")), "build"} - _SETTINGS)


def _state_in(value: object) -> list[object]:
    """Collects layers, variables and seed generators from nested lists, tuples and mappings."""
    if isinstance(value, _STATE):
        return [value]
    if isinstance(value, Mapping):
        value = list(value.values())
    state: list[object] = []
    if isinstance(value, list | tuple):
        for item in value:
            state.extend(_state_in(item))
    return state


def _can_be_shared(value: object) -> bool:
    """Returns whether a layer and its copy may share a value.

    It must not refer to a layer, variable or graph, even through a closure.
    """
    waiting = [value]
    seen = {}
    while waiting:
        item = waiting.pop()
        if (
            isinstance(item, _STATE)
            or tf.is_symbolic_tensor(item)
            or type(item).__name__ == "KerasTensor"
        ):
            return False
        if id(item) not in seen:
            seen[id(item)] = item  # keeps its id from being reused
            waiting.extend(_references(item))
    return True


def _references(value: object) -> Iterator[object]:
    if isinstance(
        value, type | types.ModuleType | tf.Tensor | tf.saved_model.experimental.TrackableResource
    ):
        return
    if isinstance(value, tf.types.experimental.PolymorphicFunction):
        yield value.python_function
    elif isinstance(value, types.MethodType):
        yield value.__self__
    elif isinstance(value, types.FunctionType):
        yield from (value.__defaults__, value.__kwdefaults__)
        for cell in value.__closure__ or ():
            with contextlib.suppress(ValueError):  # the variable was never assigned
                yield cell.cell_contents
    elif isinstance(value, functools.partial):
        yield from (value.func, value.args, value.keywords)
    elif isinstance(value, dict):
        yield from value.values()
    elif isinstance(value, list | tuple | set | frozenset):
        yield from value
    else:
        yield from getattr(value, "__dict__", {}).values()
