"""Turns the input of a `fit` into a dataset whose batch size a callback can change."""

from __future__ import annotations

from collections.abc import Mapping
from typing import cast

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import changes_batch_size, current_call, is_running, is_trained_on
from tfdist._compat.keras_version import keras
from tfdist.data.analysis.chain import kind_of, read_chain, sources
from tfdist.data.analysis.dataset_info import DatasetInfo
from tfdist.data.datasets.reapply import can_reapply, reapply
from tfdist.data.randomness.iteration_count import reshuffles_of
from tfdist.data.sharding_plan import Node
from tfdist.data.transformations import rampable, steps_of
from tfdist.errors import InvalidArgumentError

_DEFAULT_BATCH_SIZE = 32


def are_arrays(data: object) -> bool:
    """Returns whether a structure holds only dense arrays, tensors or pandas objects."""
    parts = [part for part in tf.nest.flatten(data) if part is not None]
    return bool(parts) and all(hasattr(part, "__array__") and np.ndim(part) for part in parts)


def array_batch_size(arrays: object, requested: int | None, steps: int | None) -> int:
    """Returns the size of the full batches that Keras cuts arrays into."""
    shapes = [part.shape for part in tf.nest.flatten(arrays) if getattr(part, "shape", None)]
    if not shapes:
        return int(requested or _DEFAULT_BATCH_SIZE)
    length = shapes[0][0]
    default = -(-length // steps) if steps else _DEFAULT_BATCH_SIZE
    return int(min(requested or default, length))


def with_rampable_input(arguments: dict[str, object]) -> dict[str, object]:
    """Replaces the input in an epoch iterator's arguments, if a callback resizes its batches."""
    call = current_call()
    if call is None or not is_trained_on(call) or not changes_batch_size(call):
        return arguments
    arrays = [arguments.get(name) for name in ("x", "y", "sample_weight")]
    steps = cast("int | None", arguments.get("steps_per_epoch"))
    if are_arrays(arrays):
        replaced = {
            "x": _dataset(keras.utils.pack_x_y_sample_weight(*arrays), arguments),
            "y": None,
            "sample_weight": None,
            "batch_size": None,
            "shuffle": False,
        }
    elif steps and isinstance(arrays[0], tf.data.Dataset):
        one_pass = _without_repeat(read_chain(arrays[0]))
        holds_epoch = one_pass is not None and (steps_of(one_pass) or 0) >= steps
        replaced = {"x": one_pass} if holds_epoch else {}
    else:
        return arguments
    if is_running():  # steps must not take the first batch size for a constant
        call.arguments.update(replaced)
    return arguments | replaced


def repeats_a_shuffle(dataset: tf.data.Dataset) -> bool:
    """Returns whether a dataset has an endless `repeat` after a shuffle that reshuffles.

    The order of a new iterator then depends on how far the previous iterator has read ahead, which
    differs between ranks. That matters because each change of batch size needs a new iterator.
    """
    return any(
        kind_of(source) == "repeat" and int(source._count) < 0 and reshuffles_of(source)
        for source in sources(dataset)
    )


def _without_repeat(node: Node) -> tf.data.Dataset | None:
    """Rebuilds a pipeline without the `repeat` that `repeats_a_shuffle` finds.

    The result is one pass over the data, or None if a transformation cannot be reapplied. A
    pipeline without such a `repeat` is returned unchanged.
    """
    if not repeats_a_shuffle(node.dataset):
        return node.dataset
    inputs = list(map(_without_repeat, node.inputs))
    if not inputs or any(upstream is None for upstream in inputs):
        return None
    if node.kind == "repeat":
        return inputs[0]
    if node.kind == "rampable":
        return rampable(inputs[0], DatasetInfo(node.dataset).ramp.first)
    if node.kind in ("cache", "shard", "skip", "take") or not can_reapply(node):
        return None
    return reapply(node, *inputs)


def _dataset(arrays: object, arguments: Mapping[str, object]) -> tf.data.Dataset:
    with tf.device("CPU:0"):
        tensors = tf.nest.map_structure(_to_tensor, tf.__internal__.nest.list_to_tuple(arrays))
    lengths = {len(tensor) for tensor in tf.nest.flatten(tensors) if tensor is not None}
    if len(lengths) > 1:
        raise InvalidArgumentError(
            "All arrays must have the same number of samples.", lengths=sorted(lengths)
        )
    (length,) = lengths
    samples = tf.data.Dataset.from_tensor_slices(tensors)
    if arguments.get("shuffle"):
        samples = samples.shuffle(length)

    steps = cast("int | None", arguments.get("steps_per_epoch"))
    requested = cast("int | None", arguments.get("batch_size"))
    batches = rampable(samples, array_batch_size(tensors, requested, steps))
    return batches.prefetch(tf.data.AUTOTUNE)


def _to_tensor(part: object) -> tf.Tensor | None:
    """Converts an array as Keras does."""
    if part is None:
        return None
    array = np.asarray(part)
    if type(part).__name__ == "Series":
        array = array[:, None]
    is_float = array.dtype.kind == "f" or (
        array.dtype == object and not isinstance(array.flat[0], str | bytes)
    )
    return tf.constant(array.astype(keras.backend.floatx(), copy=False) if is_float else array)
