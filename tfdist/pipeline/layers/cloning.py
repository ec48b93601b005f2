"""Recreates a model's layers from their configs on other devices, preserving ties."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager

import tensorflow as tf
from tensorflow.python.ops.resource_variable_ops import ResourceVariable

from tfdist._compat.keras_version import keras
from tfdist._compat.models.layers import tracked_sublayers
from tfdist._compat.variables import copies, unwrap, variable_path
from tfdist.errors import UnsupportedError
from tfdist.pipeline.layers.custom_objects import registering_custom_objects
from tfdist.pipeline.layers.graph import graph_of, has_graph, ids_of

Placement = Callable[[str], AbstractContextManager[object]]


def clone(model: keras.Model, devices: Mapping[str, str], placing_on: Placement) -> keras.Model:
    """Clones a model; `devices` maps each layer's name to the device for its variables."""
    clones: dict[int, keras.layers.Layer] = {}
    layers = [call.layer for call in graph_of(model).calls]

    def from_config(layer: keras.layers.Layer) -> keras.layers.Layer:
        device = devices.get(layer.name)
        if device is None or not isinstance(layer, keras.layers.Layer):
            return layer.__class__.from_config(layer.get_config())
        # Frozen layers need no tie: each use gets a copy on its own device.
        if layer.trainable_weights:
            for outer in filter(has_graph, layers):
                if layer in sublayers(outer)[1:]:
                    from_config(outer)
        if id(layer) in clones:
            return clones[id(layer)]
        try:
            with placing_on(device):
                cloned = clones[id(layer)] = layer.__class__.from_config(layer.get_config())
        except (NotImplementedError, TypeError):  # no config holds the layer that it was given
            refuse_sharing(layer, layer.trainable_weights, layers)
            raise
        if has_graph(layer):
            pairs = zip(sublayers(layer), sublayers(cloned), strict=False)
            clones.update({id(inner): copy for inner, copy in pairs if inner.trainable_weights})
        else:
            _tie(layer, cloned, clones)
        build = cloned.build

        @functools.wraps(build)  # Keras 3 looks at its arguments
        def build_there(*args: object, **kwargs: object) -> object:
            with placing_on(device):
                return build(*args, **kwargs)

        object.__setattr__(cloned, "build", build_there)
        return cloned

    with registering_custom_objects(model):
        return keras.models.clone_model(model, clone_function=from_config)


def _tie(
    layer: keras.layers.Layer, cloned: keras.layers.Layer, clones: Mapping[int, keras.layers.Layer]
) -> None:
    """Points a clone's attributes to the clones of earlier layers, such as a tied embedding."""
    for name, value in vars(layer).items():
        if id(value) in clones and value.trainable_weights:
            tracked = tracked_sublayers(cloned)
            tracked[:] = [
                clones[id(value)] if sublayer is vars(cloned).get(name) else sublayer
                for sublayer in tracked
            ]
            setattr(cloned, name, clones[id(value)])
            tracked[:] = {id(sublayer): sublayer for sublayer in tracked}.values()


def sublayers(layer: keras.layers.Layer) -> list[keras.layers.Layer]:
    """Returns a layer, followed by all layers in it."""
    return [
        sublayer
        for sublayer in layer._flatten_layers()
        if not isinstance(sublayer, keras.layers.InputLayer | keras.metrics.Metric)
    ]


def refuse_sharing(
    layer: keras.layers.Layer, weights: Iterable[tf.Variable], layers: list[keras.layers.Layer]
) -> None:
    """Raises if one of a layer's `weights` belongs to another of `layers` too."""
    for weight in weights:
        for owner in layers:
            if owner is not layer and id(weight) in ids_of([owner], "trainable_weights"):
                raise UnsupportedError(
                    "A pipeline trains a copy of the model, in which this weight would not be "
                    "tied. Call one layer twice, or keep the earlier layer in an attribute of "
                    "the later one, and serialize it in `get_config`.",
                    layer=layer.name,
                    weight=variable_path(weight),
                    owner=owner.name,
                )


def move(variable: tf.Variable, device: str) -> None:
    """Moves a new variable to a device.

    A nested model's constructor creates the variables of all its stages on one device.
    """
    for copy in copies(unwrap(variable)):
        # Keras 2's variables of mixed precision wrap TensorFlow's.
        inner = getattr(copy, "_variable", copy)
        if not inner.device.endswith(device):
            with tf.device(device):
                inner._handle = ResourceVariable(inner.read_value(), shape=inner.shape).handle
