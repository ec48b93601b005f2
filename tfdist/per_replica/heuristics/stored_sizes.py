"""Layers that a Keras method builds, which may store the batch size.

They are built before a trace can show how the step runs, and cannot be built again. So the step's
source decides between the global size and a shard's. A warning names a layer that stores a shard's
size, or that stores the global size and then runs per replica.
"""

from __future__ import annotations

import contextlib
import logging
import weakref
from collections.abc import Collection, Iterator

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.model_code import user_classes

_log = logging.getLogger(__name__)
_Attribute = tuple[str, str]  # the names of a layer's class and of its attribute
_global_sizes: weakref.WeakKeyDictionary[object, list[_Attribute]] = weakref.WeakKeyDictionary()


@contextlib.contextmanager
def building_for_shard(model: keras.Model, sizes: Collection[int | None]) -> Iterator[None]:
    """Warns of each of the user's layers that stores one of these batch sizes in here."""
    with _recording_stored_sizes(model, sizes) as attributes:
        yield
    for layer, name in attributes:
        _log.warning(
            "%s was built for one replica's batch, and seems to store that size in `%s`. "
            "A reshape by it is right, but a result that depends on the number, such as a "
            "sum divided by it, differs from one process's: use tf.shape(x)[0] instead.",
            layer,
            name,
        )


@contextlib.contextmanager
def building_for_global_batch(model: keras.Model, sizes: Collection[int | None]) -> Iterator[None]:
    """Records the layers that store one of these sizes in here, for `warn_of_global_sizes`."""
    with _recording_stored_sizes(model, sizes) as attributes:
        yield
    _global_sizes.setdefault(model, []).extend(attributes)


def warn_of_global_sizes(model: keras.Model, step: str) -> None:
    """Warns once of each layer that has stored the global batch size, and now gets a shard."""
    for layer, name in _global_sizes.pop(model, []):
        _log.warning(
            "%s was built for the global batch, and seems to store that size in `%s`, but %s "
            "runs on each replica's part of it. A reshape by that size fails or mixes samples: "
            "use tf.shape(x)[0], or pass partition_steps=False to the strategy. Ignore this if "
            "it is another dimension.",
            layer,
            name,
            step,
        )


@contextlib.contextmanager
def _recording_stored_sizes(
    model: keras.Model, sizes: Collection[int | None]
) -> Iterator[list[_Attribute]]:
    """Yields a list that, on exit, receives the layers' new attributes that hold such a size."""
    unbuilt = [
        (layer, dict(vars(layer)))
        for layer in model._flatten_layers()
        if not layer.built and user_classes(layer)
    ]
    attributes: list[_Attribute] = []
    yield attributes
    if model.distribute_strategy.num_replicas_in_sync == 1:
        return
    for layer, before in unbuilt:
        for name, value in vars(layer).items():
            # Keras keeps the input shape for saving.
            is_new = value is not before.get(name) and not name.startswith("_build")
            if is_new and _leading_size(value) in set(sizes) - {None}:
                attributes.append((type(layer).__name__, name))


def _leading_size(value: object) -> int | float | None:
    """Returns a number itself, or the first length of a shape."""
    if isinstance(value, tuple | list | tf.TensorShape) and value and len(value):
        value = value[0]
    if isinstance(value, int | float) and not isinstance(value, bool):
        return value
    return None
