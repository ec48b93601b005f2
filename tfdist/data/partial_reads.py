"""The rows of one rank, of batches that can be read in part."""

from __future__ import annotations

import hashlib
import math
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist.cluster.world import World
from tfdist.data.batches import replica_rows

MARK, PARTIAL = "tfdist_mark", "tfdist_parts"
_MORE_ROWS = 0.05


class OwnRows:
    """Reads this rank's rows of each batch, and now and then one that all ranks read, to be compared.

    ```
    2 ranks, batches of 16 rows    batch 0       1     2     3
    rank 0                         0, 0-7        0-7   0-7   0, 0-7
    rank 1                         0, 8-15       8-15  8-15  0, 8-15
    ```

    It calls nothing of TensorFlow's runtime, so that it works in the worker processes of Keras and grain.

    Args:
        batches: What has `num_rows(index)` and `rows(index, start, stop)`, as a user's `keras.utils.PyDataset` may.
        world: Who else does.
        origin: What must be equal on all ranks besides, such as the seed of a shuffle.
    """

    def __init__(self, batches: Any, world: World, origin: str = "") -> None:
        self._batches, self._world, self._origin = batches, world, origin
        self._repeats = False

    def __getitem__(self, index: int) -> dict[str, Any]:
        """A batch's mark, equal on all ranks that read the same, and the parts of this rank's replicas."""
        count = int(self._batches.num_rows(index))
        parts = tuple(self.read(index, *replica_rows(count, part, self._world.num_replicas)) for part in self._world.parts)
        row = self.read(index, 0, 1) if self._is_compared(index, count) else ()
        shown = row if self._repeats else _labels(row)
        return {MARK: np.array([_mark([index, count, self._origin], shown)]), PARTIAL: parts}

    def _is_compared(self, index: int, count: int) -> bool:
        """Whether all ranks read the first row: for so few batches that they read 5 % more at the most."""
        return index % math.ceil(self._world.size / (_MORE_ROWS * max(count, 1))) == 0

    def look(self) -> None:
        """Reads some rows of the first batch twice: what does not change at random is compared whole."""
        second = self.read(0, 1, 2) if self._batches.num_rows(0) > 1 else None
        if second is None or not _is_same(second, self.read(0, 1, 2)):
            return
        # In all marks, so that ranks whose files are in another order know it at the first step.
        self._repeats, self._origin = True, f"{self._origin} {_mark([], second)}"
        is_second = _is_same(second, tf.nest.map_structure(lambda part: part[1:], self.read(0, 0, 2)))
        _check(is_second, "by rows(0, 1, 2) another row than the second one of rows(0, 0, 2)")

    def read(self, index: int, start: int, stop: int) -> Any:
        """Some rows of a batch, in the form in which Keras takes them."""
        if start == stop:  # what no rows look like, a user's function need not know
            return tf.nest.map_structure(lambda part: part[:0], self.read(index, 0, 1))
        rows = _as_keras_takes_it(self._batches.rows(index, start, stop))
        found = len(tf.nest.flatten(rows)[0])
        _check(found == stop - start, f"{found} rows of rows({index}, {start}, {stop}) from {type(self._batches).__name__}")
        return rows


def _check(is_right: bool, received: str) -> None:
    if not is_right:
        raise ValueError(
            "`rows(index, start, stop)` must return the rows from `start` to `stop - 1` of a batch, since each rank trains on its "
            f"own. Received: {received}."
        )


def _as_keras_takes_it(batch: Any) -> Any:
    parts = _without_lists(batch)
    if isinstance(parts, dict):
        return parts
    parts = parts if isinstance(parts, tuple) else (parts,)
    while parts[-1] is None:
        parts = parts[:-1]
    return parts


def _without_lists(batch: Any) -> Any:
    """`tf.data` takes lists for tensors."""
    if isinstance(batch, dict):
        return {name: _without_lists(part) for name, part in batch.items()}
    return tuple(map(_without_lists, batch)) if isinstance(batch, list | tuple) else batch


def _is_same(one: Any, other: Any) -> bool:
    return all(np.array_equal(*pair) for pair in zip(tf.nest.flatten(one), tf.nest.flatten(other), strict=True))


def _labels(batch: Any) -> list[Any]:
    """What is compared of a row; see `fingerprint_of`. The rest may be changed at random by each rank."""
    single = [part for part in map(np.asarray, tf.nest.flatten(batch)) if part.size == 1]
    exact = [part for part in single if part.dtype.kind in "biuOSU"]
    if exact or not isinstance(batch, tuple) or len(batch) < 2:
        return exact
    return [part for part in map(np.asarray, tf.nest.flatten(batch[1])) if part.size == 1]


def _mark(facts: list[Any], shown: Any) -> int:
    digest = hashlib.blake2b(repr(facts).encode(), digest_size=8)
    for part in map(np.asarray, tf.nest.flatten(shown)):
        digest.update(repr(part.tolist()).encode() if part.dtype.hasobject else part.tobytes())
    return int.from_bytes(digest.digest(), "little", signed=True)
