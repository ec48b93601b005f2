"""Splits the batches of a `keras.utils.PyDataset` among the ranks."""

from __future__ import annotations

import os
import zlib
from collections.abc import Callable

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist.comm.process_group import ProcessGroup
from tfdist.data.batches import slice_batch
from tfdist.data.split.generators import common_seed, reproducible_checksum, seeded, summarize
from tfdist.data.split.share import CannotSplitError, InputLayout

_NUM_INSPECTED = 2  # batches, from which Keras infers shapes
_NUM_COMPARED = 64  # items of each list or array
_Orders = dict[str, tuple[int, tuple[object, ...]]]


class OwnBatches:
    """The batches that this rank reads, and batches of no samples in place of the others.

    Keras thus sees the dataset's own length, and shuffles, resumes and runs workers as usual.
    Creating it is a collective: every rank must do so.

    Raises:
        CannotSplitError: If the index does not decide which samples a batch has.
    """

    def __init__(self, dataset: keras.utils.PyDataset, group: ProcessGroup) -> None:
        self._dataset = dataset
        self._world = group.world
        self._seed = common_seed(group)
        self._num_hooks = 0
        length = count_batches(dataset)
        if length is not None and length < _NUM_INSPECTED:
            raise CannotSplitError("it has only one batch")
        checksum = reproducible_checksum(dataset, lambda: dataset[0])
        before = _orders_of(dataset)
        with seeded(dataset, self._seed):
            self._empty = [
                tf.nest.map_structure(_without_rows, dataset[index])
                for index in range(_NUM_INSPECTED)
            ]
            if length is not None:
                dataset[length - 1]  # some shuffle when their first or last batch is read
        is_indexed = checksum is not None and not _is_reordered(before, _orders_of(dataset))
        if int(group.barrier(lambda: "split a PyDataset", int(not is_indexed))):
            raise CannotSplitError("reading a batch changes which samples its batches have")
        self._checksum = zlib.crc32(f"{length} {checksum}".encode())

    @property
    def layout(self) -> InputLayout:
        return InputLayout(checksum=lambda: self._checksum)

    def __getitem__(self, index: int) -> object:
        if index % self._world.size == self._world.rank:
            return self._dataset[index]
        # Keras's `ImageDataGenerator` seeds each batch by this count.
        if hasattr(self._dataset, "total_batches_seen"):
            self._dataset.total_batches_seen += 1
        return self._empty[index % _NUM_INSPECTED]

    def run_hook(self, hook: Callable[[], None]) -> None:
        """Runs a hook that may shuffle the samples, which all ranks must do alike."""
        self._num_hooks += 1
        before = _orders_of(self._dataset)
        with seeded(self._dataset, self._seed, self._num_hooks):
            hook()
        # A generator that is out of reach would give some samples to two ranks, and some to none.
        changed = sorted(_orders_of(self._dataset).items() - before.items())
        self._checksum = zlib.crc32(repr(changed).encode(), self._checksum)


def count_batches(dataset: keras.utils.PyDataset) -> int | None:
    """Returns the length of a `PyDataset` or of Keras 2's `Sequence`; None if it is endless."""
    return dataset.num_batches if KERAS_3 else len(dataset)


def _without_rows(part: tf.Tensor) -> object:
    if part is None or tf.is_tensor(part):
        return slice_batch(part, 0, 0)
    if isinstance(part, np.ndarray) and part.ndim:
        return part[:0].copy()
    if hasattr(part, "tocsr"):
        return part.tocsr()[:0]
    if not getattr(part, "shape", ()):
        raise CannotSplitError(f"its batches hold a {type(part).__name__} without a batch axis")
    return part[:0]


def _orders_of(dataset: object) -> _Orders:
    """Describes each attribute that may list the samples, by its length and some of its items."""
    orders = {}
    for name, value in vars(dataset).items():
        items = value.index.to_numpy() if hasattr(value, "iloc") else value
        is_list = isinstance(items, list) or (isinstance(items, np.ndarray) and items.ndim > 0)
        if is_list and len(items) >= (count_batches(dataset) or 1):
            chosen = items[:: max(len(items) // _NUM_COMPARED, 1)]
            orders[name] = len(items), tuple(map(_identify, chosen))
    return orders


def _is_reordered(before: _Orders, after: _Orders) -> bool:
    """Returns whether a list has changed other than by growing, or by being filled as a cache."""
    for name in before.keys() & after.keys():
        (length, items), (new_length, new_items) = before[name], after[name]
        if length == new_length and items != new_items and None not in items:
            return True
    return False


def _identify(item: object) -> object:
    """Returns what is equal on all hosts of an index, a label, a path, or a tuple of these."""
    if isinstance(item, tuple):
        return tuple(map(_identify, item))
    if isinstance(item, str | os.PathLike):
        return os.path.basename(item)
    if isinstance(item, np.ndarray | np.number) and item.dtype.kind in "fiu":
        return summarize(np.asarray(item))
    return item if isinstance(item, int) else None
