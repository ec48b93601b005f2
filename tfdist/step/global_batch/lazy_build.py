"""Layers that a Keras method builds, which may store the batch size.

They are built before a trace can show how the step runs, and cannot be built again. So the step's
source decides between the global size and a shard's, and a layer that stores the latter warns.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Collection, Iterator

import tensorflow as tf

from tfdist._compat.calls import Call, names_in_step
from tfdist._compat.keras_version import keras
from tfdist._compat.user_code import user_classes
from tfdist.dataflow.replica_count import is_replica_count

_log = logging.getLogger(__name__)
_REPLICA_API = {"num_replicas_in_sync", "scale_regularization_loss", "replica_id_in_sync_group"}


def seems_written_for_replicas(call: Call, replicas: int) -> bool:
    """Returns whether a step's source uses the replica count, the replica's id or a collective."""
    names = names_in_step(call)
    if names.keys() & _REPLICA_API:
        return True
    if "get_replica_context" in names and names.keys() & {"all_gather", "all_reduce"}:
        return True
    return any(is_replica_count(value, replicas) for value in names.values())


@contextlib.contextmanager
def building_for_shard(model: keras.Model, sizes: Collection[int | None]) -> Iterator[None]:
    """Warns of each of the user's layers that stores one of these batch sizes in here."""
    unbuilt = [
        (layer, dict(vars(layer)))
        for layer in model._flatten_layers()
        if not layer.built and user_classes(layer)
    ]
    yield
    if model.distribute_strategy.num_replicas_in_sync == 1:
        return
    for layer, before in unbuilt:
        for name, value in vars(layer).items():
            # Keras keeps the input shape for saving.
            is_new = value is not before.get(name) and not name.startswith("_build")
            if is_new and _leading_size(value) in set(sizes) - {None}:
                _log.warning(
                    "%s was built for one replica's batch, and seems to store that size in `%s`. "
                    "A reshape by it is right, but a result that depends on the number, such as a "
                    "sum divided by it, differs from one process's: use tf.shape(x)[0] instead.",
                    type(layer).__name__,
                    name,
                )


def _leading_size(value: object) -> int | float | None:
    """Returns a number itself, or the first length of a shape."""
    if isinstance(value, tuple | list | tf.TensorShape) and value and len(value):
        value = value[0]
    if isinstance(value, int | float) and not isinstance(value, bool):
        return value
    return None
