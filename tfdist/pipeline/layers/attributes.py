"""The Python attributes of a layer, which its config may leave out or predate."""

from __future__ import annotations

import contextlib
import functools
import types
from collections.abc import Iterator, Mapping

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3

_STATE = (keras.layers.Layer, tf.Variable, *((keras.Variable, keras.random.SeedGenerator) if KERAS_3 else ()))
# What all layers have and users may change, under the names of Keras 3 and Keras 2.
_SETTINGS = {"_trainable", "_supports_masking", "_dtype_policy", "_compute_dtype_object", "activity_regularizer"}
_SETTINGS |= {"_activity_regularizer", "autocast", "_autocast"}
# What `compile` and `fit` leave on a nested model, and what Keras derives from the names of layers.
_OF_MODELS = {"compiled", "optimizer", "loss", "history", "compiled_loss", "compiled_metrics", "input_names", "output_names"}
_OF_MODELS |= {"train_function", "train_tf_function", "test_function", "predict_function", "inputs", "outputs"}


def attributes_of(layer: keras.layers.Layer) -> dict[str, object]:
    """The attributes that may affect what a layer computes, without the bookkeeping of Keras and TensorFlow."""
    found = {name: value for name, value in vars(layer).items() if name not in _bookkeeping() and not name.startswith("_self_")}
    if hasattr(layer, "_nodes_by_depth") or isinstance(layer, keras.Sequential):  # its graph refers to objects by their ids
        found = {name: value for name, value in found.items() if name in _SETTINGS or not name.startswith("_")}
    if isinstance(layer, keras.Model):
        found = {name: value for name, value in found.items() if name not in _OF_MODELS and not name.startswith("_compile")}
    return found


@functools.cache
def _bookkeeping() -> frozenset[str]:
    # The name keeps Keras from using up an automatic one.
    return frozenset({*vars(keras.layers.Layer(name="empty")), "build"} - _SETTINGS)


def state_in(value: object) -> list[object]:
    """The layers, variables and seed generators that a value is, or holds in lists, tuples and dictionaries."""
    if isinstance(value, _STATE):
        return [value]
    if isinstance(value, Mapping):
        value = list(value.values())
    return [each for part in value for each in state_in(part)] if isinstance(value, list | tuple) else []


def can_be_shared(value: object) -> bool:
    """Whether a layer's copy may use a value too: it leads to no layer, variable or graph, not even through a closure."""
    waiting, seen = [value], {}
    while waiting:
        each = waiting.pop()
        if isinstance(each, _STATE) or tf.is_symbolic_tensor(each) or type(each).__name__ == "KerasTensor":
            return False
        if id(each) not in seen:
            seen[id(each)] = each  # keeps its id from being reused
            waiting.extend(_references(each))
    return True


def _references(value: object) -> Iterator[object]:
    if isinstance(value, type | types.ModuleType | tf.Tensor | tf.saved_model.experimental.TrackableResource):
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
