"""The shards that a step of an elastic job receives, whose size changes with the ranks."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import NamedTuple

import tensorflow as tf
from tensorflow.python.distribute import distribute_utils

from tfdist.cluster.world import World
from tfdist.data.batches import with_unknown_batch_size


def layout_of(world: World) -> list[int]:
    """Returns what decides a rank's shards: [its first replica, all replicas, all ranks].

    The first item is an index, and the other two are counts.
    """
    return [world.first_replica, world.num_replicas, world.size]


class PendingBatch:
    """A global batch that is not sharded yet.

    `shards()` returns this rank's shards, for the ranks that the job has at the time of the call.
    """

    def __init__(self, shards: Callable[[], Sequence[object]]) -> None:
        self.shards = shards


class SentBatch:
    """A batch that rank 0 has yet to send. `receive()` returns its shards, or None at the end."""

    def __init__(self, receive: Callable[[], Sequence[object] | None]) -> None:
        self.receive = receive


def received(batches: Sequence[object]) -> list[object]:
    """Receives each `SentBatch`, and replaces it by a `PendingBatch`. This is a collective.

    The result is shorter than `batches` if the data ends.
    """
    result = []
    for batch in batches:
        if isinstance(batch, SentBatch):
            shards = batch.receive()
            if shards is None:
                break
            batch = PendingBatch(functools.partial(list, shards))
        result.append(batch)
    return result


class LocalShards(NamedTuple):
    """Tells a step that its batch is sharded already.

    One trace serves shards of all sizes, so recovery does not retrace.
    """

    shards: tuple[object, ...]

    @classmethod
    def of(cls, shards: Sequence[object]) -> LocalShards:
        return cls(
            tf.nest.map_structure(
                lambda part: AnyBatchSize(part) if isinstance(part, tf.Tensor) else part,
                tuple(shards),
            )
        )

    def distributed(self) -> object:
        """Returns the value that `Strategy.run` takes."""
        shards = tf.nest.map_structure(
            lambda part: part.tensor if isinstance(part, AnyBatchSize) else part, self.shards
        )
        return distribute_utils.regroup(shards)


class AnyBatchSize(tf.__internal__.CompositeTensor):
    """A tensor whose first dimension a `tf.function` traces as unknown."""

    def __init__(self, tensor: tf.Tensor) -> None:
        self.tensor = tensor

    @property
    def _type_spec(self) -> _AnyBatchSizeSpec:
        return _AnyBatchSizeSpec(
            with_unknown_batch_size(tf.TensorSpec(self.tensor.shape, self.tensor.dtype))
        )


class _AnyBatchSizeSpec(tf.TypeSpec):
    value_type = AnyBatchSize

    def __init__(self, spec: tf.TensorSpec) -> None:
        self._spec = spec

    @property
    def _component_specs(self) -> tf.TensorSpec:
        return self._spec

    def _serialize(self) -> tuple[tf.TensorSpec]:
        return (self._spec,)

    def _to_components(self, value: AnyBatchSize) -> tf.Tensor:
        return value.tensor

    def _from_components(self, components: tf.Tensor) -> AnyBatchSize:
        return AnyBatchSize(components)
