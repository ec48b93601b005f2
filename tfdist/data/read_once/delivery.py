"""Turns what rank 0 has read into a message for each rank, and a message into shards."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import cast, NamedTuple

import numpy as np
import tensorflow as tf

from tfdist.cluster.world import World
from tfdist.comm.backends.p2p.buffer_pool import ALIGNMENT_BYTES
from tfdist.comm.scatter import Message
from tfdist.data.batches import is_batched, shard_bounds, slice_batch
from tfdist.data.datasets.eager_source import of_any_size
from tfdist.errors import UnsupportedError

_WITH_SAMPLES = (tf.TensorSpec, tf.RaggedTensorSpec, tf.SparseTensorSpec)


class Delivery(NamedTuple):
    """The shards of this rank's replicas.

    `is_even` is True if all shards of the global batch, on all ranks, have the same size.
    """

    shards: tuple[object, ...]
    is_even: bool


def can_send(spec: object) -> bool:
    """Returns whether elements are batches of dense, ragged and sparse tensors, or of None."""
    parts = [part for part in tf.nest.flatten(spec) if not _stands_for_none(part)]
    are_tensors = all(
        isinstance(part, _WITH_SAMPLES) and part.dtype.is_numpy_compatible for part in parts
    )
    return are_tensors and any(part.shape.rank != 0 for part in parts)


def messages_of(read: Callable[[], object], world: World, *, is_whole: bool) -> list[Message]:
    """Calls `read` for the next batch, and returns the message to send to each rank.

    At the end of the data, or if `read` raises, the messages report that instead.

    With `is_whole`, every rank gets the whole batch as its one shard.
    """
    try:
        batch = read()
        if batch is None:
            return [Message({})] * world.size
        if is_whole:
            return [Message({"is_even": False}, _arrays_of(batch, 0, 1))] * world.size
        return _sharded(batch, world)
    except UnsupportedError as error:
        header = {"refusal": str(error)}
    except tf.errors.OpError as error:
        header = {"error": error.message, "kind": type(error).__name__}
    except Exception as error:  # the other ranks must not wait for ever
        header = {"error": repr(error), "kind": "UnknownError"}
    return [Message(header)] * world.size


def delivery_of(message: Message, spec: object, num_shards: int) -> Delivery | None:
    """Returns the shards in a message, or None at the end; raises an error that rank 0 has sent."""
    header = message.header
    if "refusal" in header:
        raise UnsupportedError(str(header["refusal"]))
    if "error" in header:
        kind = getattr(tf.errors, str(header["kind"]), tf.errors.UnknownError)
        raise kind(None, None, header["error"])
    if "is_even" not in header:
        return None
    arrays = iter(message.arrays)
    parts = tf.nest.flatten(spec)
    shards = tuple(
        tf.nest.pack_sequence_as(spec, [_component(part, arrays) for part in parts])
        for _ in range(num_shards)
    )
    return Delivery(shards, cast(bool, header["is_even"]))


def _sharded(batch: object, world: World) -> list[Message]:
    count = world.num_replicas
    sizes = [part.shape[0] for part in tf.nest.flatten(batch) if is_batched(part)]
    header = {"is_even": all(size % count == 0 for size in sizes)}
    shards = (_arrays_of(batch, replica, count) for replica in range(count))
    return [
        Message(header, list(itertools.chain(*itertools.islice(shards, devices))))
        for devices in world.topology.devices
    ]


def _arrays_of(batch: object, replica: int, num_replicas: int) -> list[np.ndarray]:
    """Returns a shard's tensors as flat arrays. Dense numeric arrays are views of the batch."""
    arrays = []
    for part in tf.nest.flatten(batch):
        if part is None or isinstance(part, tf.experimental.Optional):
            continue
        start, end = shard_bounds(part.shape[0] if is_batched(part) else 0, replica, num_replicas)
        if isinstance(part, tf.Tensor) and part.dtype != tf.string and part.shape.rank:
            arrays.append(part._numpy()[start:end])
        else:
            tensors = tf.nest.flatten(slice_batch(part, start, end), expand_composites=True)
            arrays += map(_array_of, tensors)
    return arrays


def _array_of(tensor: tf.Tensor) -> np.ndarray:
    if tensor.dtype == tf.string:
        return np.frombuffer(tf.io.serialize_tensor(tensor).numpy(), np.uint8)
    return np.asarray(tensor._numpy())


def _component(spec: tf.TypeSpec, arrays: Iterator[np.ndarray]) -> object:
    if isinstance(spec, tf.TensorSpec):
        return _tensor_of(next(arrays), spec.dtype)
    if _stands_for_none(spec):
        return tf.experimental.Optional.empty(None) if isinstance(spec, tf.OptionalSpec) else None
    spec = of_any_size(spec)
    parts: Sequence[tf.TensorSpec] = tf.nest.flatten(spec, expand_composites=True)
    tensors = [_tensor_of(next(arrays), part.dtype) for part in parts]
    return tf.nest.pack_sequence_as(spec, tensors, expand_composites=True)


def _tensor_of(array: np.ndarray, dtype: tf.DType) -> tf.Tensor:
    if dtype == tf.string:
        return tf.io.parse_tensor(array.tobytes(), tf.string)
    is_plain = array.dtype.kind in "iuf" and array.ndim and array.size and array.flags.writeable
    if is_plain and array.ctypes.data % ALIGNMENT_BYTES == 0:
        # Unlike `tf.constant`, this does not copy.
        return tf.experimental.dlpack.from_dlpack(array.__dlpack__())
    return tf.constant(array, dtype)


def _stands_for_none(spec: tf.TypeSpec) -> bool:
    """Returns whether a spec stands for None, which Keras may turn into an empty optional."""
    if isinstance(spec, tf.OptionalSpec):
        return spec._element_spec is None
    return not tf.nest.flatten(spec, expand_composites=True)
