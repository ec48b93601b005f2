"""Lets Keras recreate layers whose functions and classes are not registered for saving."""

from __future__ import annotations

import collections
import contextlib
from collections.abc import Callable, Iterator

from tfdist._compat.keras_version import keras
from tfdist._compat.model_code import user_classes
from tfdist._compat.models.layers import stored_by_name
from tfdist.graph.user_code import is_library_module


@contextlib.contextmanager
def registering_custom_objects(model: keras.Model) -> Iterator[None]:
    """Makes the configs of a model's layers resolve to the objects that the layers hold.

    A config refers to a function by name, which a lambda lacks and closures share. So within this
    context, built-in layers hold uniquely named aliases of their custom functions.
    """
    layers = list(model._flatten_layers())
    # A `custom_object_scope` would hide the one that the script has entered.
    registry = keras.saving.get_custom_objects()

    with contextlib.ExitStack() as cleanup:
        objects = _custom_classes(layers)
        for layer in layers:
            for attribute, function in _custom_functions(layer).items():
                name = f"tfdist_function_{len(objects)}"
                objects[name] = function
                vars(layer)[attribute] = _alias(layer, function, name)
                cleanup.callback(vars(layer).update, {attribute: function})

        for name, value in objects.items():
            if keras.saving.get_registered_object(name) is None:
                registry[name] = value
                cleanup.callback(registry.pop, name)
        yield


def _custom_classes(layers: list[keras.layers.Layer]) -> dict[str, object]:
    """Returns the user's classes of layers, regularizers and so on whose names are unambiguous."""
    by_name: dict[str, set[type]] = collections.defaultdict(set)
    for layer in layers:
        for value in (layer, *vars(layer).values()):
            if hasattr(type(value), "get_config"):
                by_name[type(value).__name__].add(type(value))

    classes: dict[str, object] = {}
    for name, (cls, *others) in by_name.items():
        if not others and not is_library_module(cls.__module__):
            classes[name] = cls
    return classes


def _custom_functions(layer: keras.layers.Layer) -> dict[str, Callable[..., object]]:
    """Returns the user's functions that a built-in layer holds, by attribute."""
    if user_classes(layer):
        return {}
    attributes = ["activation", "recurrent_activation"]
    if isinstance(layer, keras.layers.Lambda):
        attributes += ["function", "mask", "_output_shape"]

    functions = {}
    for attribute in attributes:
        value = vars(layer).get(attribute)
        if not callable(value) or hasattr(value, "get_config"):
            continue
        module = getattr(value, "__module__", None) or ""
        if isinstance(layer, keras.layers.Lambda) or not is_library_module(module):
            functions[attribute] = value
    return functions


def _alias(
    layer: keras.layers.Layer, function: Callable[..., object], name: str
) -> Callable[..., object]:
    """Wraps a function so that the layer's config refers to it as `name`."""

    def alias(*args: object, **kwargs: object) -> object:
        return function(*args, **kwargs)

    alias.__name__ = name
    return stored_by_name(layer, alias)
