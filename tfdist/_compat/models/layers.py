"""What a layer holds: weights, sublayers, seeds, regularizers and `trainable` flags."""

from __future__ import annotations

import functools
from collections.abc import Callable

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.variable_info import SubstituteInfo


def own_weights(layer: keras.layers.Layer) -> tuple[list[tf.Variable], list[tf.Variable]]:
    """Returns a layer's trainable and other weights, without those of its sublayers.

    In Keras 2, these lists may include lookup tables.
    """
    if KERAS_3:
        return layer._trainable_variables, layer._non_trainable_variables
    return layer._trainable_weights, layer._non_trainable_weights


def own_variables(layer: keras.layers.Layer) -> list[tf.Variable]:
    """Returns a layer's variables, seeds included, without those of its sublayers."""
    trainable, others = own_weights(layer)
    if KERAS_3:
        return [*trainable, *others, *(generator.state for generator in layer._seed_generators)]
    return [weight for weight in (*trainable, *others) if isinstance(weight, tf.Variable)]


def tracked_sublayers(layer: keras.layers.Layer) -> list[keras.layers.Layer]:
    """Returns the list in which Keras itself tracks a layer's sublayers."""
    return layer._layers if KERAS_3 else layer._self_tracked_trackables


def state_classes() -> tuple[type, ...]:
    """Returns the classes of the attributes in which a layer keeps state."""
    of_keras_3 = (keras.Variable, keras.random.SeedGenerator) if KERAS_3 else ()
    return (keras.layers.Layer, tf.Variable, *of_keras_3)


def weight_losses(layer: keras.layers.Layer) -> list[Callable[[], tf.Tensor]]:
    """Returns the list in which Keras 2 keeps regularizers and functions given to `add_loss`.

    These functions are bound to the layer's weights. Keras 3 keeps a regularizer in its variable
    instead, so the result is empty.
    """
    return [] if KERAS_3 else layer._callable_losses


def copy_keras_settings(source: tf.Variable, target: tf.Variable) -> None:
    """Copies the settings, such as the regularizer, that Keras 3 adds to a TensorFlow variable."""
    if KERAS_3 and isinstance(source, keras.Variable):
        for name in ("trainable", "regularizer", "constraint", "overwrite_with_gradient"):
            setattr(target, name, getattr(source, name))


def variable_behind(weight: object) -> tf.Variable:
    """Returns the TensorFlow variable of a layer's weight attribute, also within a call."""
    if not KERAS_3:
        return SubstituteInfo.variable.get(weight, weight)  # a pipeline substitutes tensors
    # `value` would be a copy in half precision within a call.
    return getattr(weight, "_value", None)


def stored_by_name(
    layer: keras.layers.Layer, function: Callable[..., object]
) -> Callable[..., object]:
    """Returns a function in a form that the layer's config refers to by its `__name__`."""
    if not KERAS_3 and isinstance(layer, keras.layers.Lambda):
        # Keras 2's `Lambda` stores the bytecode of a plain function, but the name of any other
        # callable.
        return functools.update_wrapper(functools.partial(function), function)
    return function


def freezable_classes() -> list[type]:
    """Returns the classes whose `trainable` can be assigned."""
    return [keras.layers.Layer, keras.Variable] if KERAS_3 else [keras.layers.Layer]


def freezable_variables(layer: keras.layers.Layer) -> list[keras.Variable]:
    """Returns the variables of a layer and its sublayers whose `trainable` can be assigned."""
    return layer.variables if KERAS_3 else []
