"""Recreates the layers of a model from their configs, on other devices, keeping tied layers
tied.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager

import tensorflow as tf
from tensorflow.python.ops.resource_variable_ops import ResourceVariable

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.variables import copies, unwrap, variable_path
from tfdist.errors import UnsupportedError
from tfdist.pipeline.layers.graph import graph_of, has_graph, ids_of

Placement = Callable[[str], AbstractContextManager[object]]


def clone(model: keras.Model, devices: Mapping[str, str], placing_on: Placement) -> keras.Model:
    """Clones a model, creating each layer's variables on the device that `devices` gives for its
    name.
    """
    clones: dict[int, keras.layers.Layer] = {}
    layers = [call.layer for call in graph_of(model).calls]

    def from_config(layer: keras.layers.Layer) -> keras.layers.Layer:
        device = devices.get(layer.name)
        if device is None or not isinstance(layer, keras.layers.Layer):
            return layer.__class__.from_config(layer.get_config())
        # Frozen layers need no tie: each use gets a copy on its own device.
        for outer in filter(has_graph, layers if layer.trainable_weights else ()):
            if layer in sublayers(outer)[1:]:
                from_config(outer)
        if id(layer) in clones:
            return clones[id(layer)]
        try:
            with placing_on(device):
                made = clones[id(layer)] = layer.__class__.from_config(layer.get_config())
        except (NotImplementedError, TypeError):  # no config holds the layer that it was given
            refuse_sharing(layer, layer.trainable_weights, layers)
            raise
        if has_graph(layer):
            pairs = zip(sublayers(layer), sublayers(made), strict=False)
            clones.update({id(inner): copy for inner, copy in pairs if inner.trainable_weights})
        else:
            _tie(layer, made, clones)
        build = made.build

        @functools.wraps(build)  # Keras 3 looks at its arguments
        def build_there(*args: object, **kwargs: object) -> object:
            with placing_on(device):
                return build(*args, **kwargs)

        object.__setattr__(made, "build", build_there)
        return made

    return keras.models.clone_model(model, clone_function=from_config)


def _tie(
    layer: keras.layers.Layer, made: keras.layers.Layer, clones: Mapping[int, keras.layers.Layer]
) -> None:
    """Points a clone's attributes to the clones of earlier layers, as an output layer's to the
    embedding.
    """
    for name, value in vars(layer).items():
        if id(value) in clones and value.trainable_weights:
            tracked = made._layers if KERAS_3 else made._self_tracked_trackables
            tracked[:] = [
                clones[id(value)] if each is vars(made).get(name) else each for each in tracked
            ]
            setattr(made, name, clones[id(value)])
            tracked[:] = {id(each): each for each in tracked}.values()


def sublayers(layer: keras.layers.Layer) -> list[keras.layers.Layer]:
    """A layer, followed by all layers in it."""
    return [
        each
        for each in layer._flatten_layers()
        if not isinstance(each, keras.layers.InputLayer | keras.metrics.Metric)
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
    """Moves a new variable to a device: a nested model's constructor creates those of all its
    stages in one place.
    """
    for copy in copies(unwrap(variable)):
        # Keras 2's variables of mixed precision wrap TensorFlow's.
        inner = getattr(copy, "_variable", copy)
        if not inner.device.endswith(device):
            with tf.device(device):
                inner._handle = ResourceVariable(inner.read_value(), shape=inner.shape).handle
