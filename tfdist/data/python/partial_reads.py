"""Reads only this rank's shards, from a source that can load a slice of a batch."""

import hashlib
import math
from typing import Protocol

import numpy as np
import tensorflow as tf

from tfdist.cluster.world import World
from tfdist.comm.process_group import EVEN
from tfdist.data.batches import shard_bounds
from tfdist.data.elastic.local_shards import layout_of
from tfdist.errors import UnsupportedError

FINGERPRINT_KEY = "tfdist_mark"
SHARDS_KEY = "tfdist_parts"
"""The keys of an element: the batch's fingerprint, and the shards of this rank's replicas."""
PLACE_KEY = "tfdist_place"
"""An extra key in an elastic job: the batch's index, followed by `layout_of` the ranks."""
_EXTRA_READS = 0.05
_CONTRACT = (
    "`rows(index, start, stop)` must return samples `start` to `stop - 1` of a batch, since each "
    "rank reads its own shard."
)


class PartialBatches(Protocol):
    """Batches of which a slice can be read, as a user's `keras.utils.PyDataset` may offer."""

    def num_rows(self, index: int) -> int: ...

    def rows(self, index: int, start: int, stop: int) -> object: ...


class ShardReader:
    """Reads this rank's shards of each batch.

    Ranks read different samples, so they cannot compare their shards. Instead, every few batches,
    all ranks also read the batch's first sample and compare that.

    ```
    2 ranks, batches of 16    batch 0       1     2     3
    rank 0                    0, 0-7        0-7   0-7   0, 0-7
    rank 1                    0, 8-15       8-15  8-15  0, 8-15
    ```

    The reader does not use TensorFlow's runtime, so that it works in the worker processes of Keras
    and Grain. `origin` describes anything else that must be equal on all ranks, such as the seed of
    a shuffle.
    """

    def __init__(self, batches: PartialBatches, world: World, origin: str = "") -> None:
        self._batches = batches
        self.world = world
        self._origin = origin
        self._is_deterministic = False

    def __getitem__(self, index: int) -> dict[str, object]:
        world = self.world
        count = int(self._batches.num_rows(index))
        shards = tuple(
            self.read(index, *shard_bounds(count, replica, world.num_replicas))
            for replica in world.parts
        )
        # Compare rarely enough that the extra samples add at most 5% to a rank's reads.
        is_compared = index % math.ceil(world.size / (_EXTRA_READS * max(count, 1))) == 0
        sample = self.read(index, 0, 1) if is_compared else ()
        compared = sample if self._is_deterministic else _labels(sample)
        fingerprint = _fingerprint([index, count, self._origin], compared) % EVEN
        if count % world.num_replicas == 0:
            fingerprint += EVEN

        element: dict[str, object] = {FINGERPRINT_KEY: np.array([fingerprint]), SHARDS_KEY: shards}
        if world.is_elastic:
            element[PLACE_KEY] = np.array([index, *layout_of(world)])
        return element

    def reread(self, index: int, world: World) -> dict[str, object]:
        """Reads a batch again for a new set of ranks, which also applies to later batches."""
        self.world = world
        return self[index]

    def probe(self) -> None:
        """Reads one sample twice to detect random augmentation.

        If both reads are equal, ranks compare whole samples from now on. Otherwise they compare
        only labels.
        """
        second = self.read(0, 1, 2) if self._batches.num_rows(0) > 1 else None
        if second is None or not _is_same(second, self.read(0, 1, 2)):
            return
        self._is_deterministic = True
        # The sample is part of every fingerprint, so that ranks whose files are in another order
        # find out at the first step.
        self._origin = f"{self._origin} {_fingerprint([], second)}"
        if not _is_same(second, tf.nest.map_structure(lambda array: array[1:], self.read(0, 0, 2))):
            raise UnsupportedError(
                f"{_CONTRACT} The sample differs from the second of rows(0, 0, 2).",
                index=0,
                start=1,
                stop=2,
            )

    def read(self, index: int, start: int, stop: int) -> object:
        """Returns a slice of a batch, in the structure that Keras takes."""
        if start == stop:  # a user's function need not handle an empty slice
            return tf.nest.map_structure(lambda array: array[:0], self.read(index, 0, 1))
        samples = _as_keras_batch(self._batches.rows(index, start, stop))
        returned = len(tf.nest.flatten(samples)[0])
        if returned != stop - start:
            dataset = type(self._batches).__name__
            raise UnsupportedError(
                _CONTRACT, dataset=dataset, index=index, start=start, stop=stop, returned=returned
            )
        return samples


def _as_keras_batch(batch: object) -> object:
    batch = _without_lists(batch)
    if isinstance(batch, dict):
        return batch
    parts = batch if isinstance(batch, tuple) else (batch,)
    while parts[-1] is None:
        parts = parts[:-1]
    return parts


def _without_lists(batch: object) -> object:
    """Converts lists to tuples, since `tf.data` treats lists as tensors."""
    if isinstance(batch, dict):
        return {name: _without_lists(part) for name, part in batch.items()}
    if isinstance(batch, list | tuple):
        return tuple(map(_without_lists, batch))
    return batch


def _is_same(one: object, other: object) -> bool:
    return all(
        np.array_equal(*pair)
        for pair in zip(tf.nest.flatten(one), tf.nest.flatten(other), strict=True)
    )


def _labels(sample: object) -> list[np.ndarray]:
    """Selects the NumPy arrays that `fingerprint_of` would treat as labels."""
    exact = [
        array
        for array in map(np.asarray, tf.nest.flatten(sample))
        if array.size == 1 and array.dtype.kind in "biuOSU"
    ]
    if exact or not isinstance(sample, tuple) or len(sample) < 2:
        return exact
    return [array for array in map(np.asarray, tf.nest.flatten(sample[1])) if array.size == 1]


def _fingerprint(facts: list[object], arrays: object) -> int:
    digest = hashlib.blake2b(repr(facts).encode(), digest_size=8)
    for array in map(np.asarray, tf.nest.flatten(arrays)):
        digest.update(repr(array.tolist()).encode() if array.dtype.hasobject else array.tobytes())
    return int.from_bytes(digest.digest(), "little", signed=True)
