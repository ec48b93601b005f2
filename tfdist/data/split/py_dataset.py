"""Splits the batches of a `keras.utils.PyDataset` among the ranks."""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable

import numpy as np
import tensorflow as tf

from tfdist._compat.inputs import count_batches, py_dataset_class
from tfdist._compat.keras_version import keras
from tfdist.comm.process_group import ProcessGroup
from tfdist.data.batches import slice_batch
from tfdist.data.causes import Unsplit
from tfdist.data.split.generators import common_seed, seeded
from tfdist.data.split.probe import Probe
from tfdist.data.split.share import CannotSplitError, InputLayout

_NUM_INSPECTED = 2  # batches, from which Keras infers shapes


class OwnBatches:
    """A view of a `PyDataset` in which the batches of other ranks are empty.

    Rank r of n reads the batches r, r + n, and so on. Keras still sees the dataset's full length,
    so it shuffles, resumes and runs workers as usual.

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
            raise CannotSplitError(Unsplit.ONE_BATCH)
        if length is None and _has_hooks(dataset):  # its one pass is compared only at the start
            raise CannotSplitError(Unsplit.ENDLESS_WITH_HOOKS)
        # Probe batch 1: a dataset that reshuffles when batch 0 is read would give batch 0 the same
        # samples each time. Use no lambda, since worker processes unpickle this object on Python
        # 3.14.
        self._probe = Probe(dataset, functools.partial(operator.getitem, dataset, 1))
        with seeded(dataset, self._seed):
            self._empty = [
                tf.nest.map_structure(_without_rows, dataset[index])
                for index in range(_NUM_INSPECTED)
            ]
            if length is not None:
                dataset[length - 1]  # some shuffle when their first or last batch is read
        is_indexed = self._probe.tells_apart and self._probe.is_unchanged()
        if int(group.barrier(lambda: "split a PyDataset", int(not is_indexed))):
            raise CannotSplitError(Unsplit.NOT_INDEXED)
        self._facts = {"elements": length, "first samples": self._probe.first_checksum}

    @property
    def layout(self) -> InputLayout:
        return InputLayout(facts=self._facts.copy)

    def __getitem__(self, index: int) -> object:
        if index % self._world.size == self._world.rank:
            return self._dataset[index]
        # Keras's `ImageDataGenerator` seeds each batch by this count.
        if hasattr(self._dataset, "total_batches_seen"):
            self._dataset.total_batches_seen += 1
        return self._empty[index % _NUM_INSPECTED]

    def run_hook(self, hook: Callable[[], None], *, begins_pass: bool) -> None:
        """Runs an epoch hook with the same seed on all ranks, since it may shuffle the samples."""
        self._num_hooks += 1
        with seeded(self._dataset, self._seed, self._num_hooks):
            hook()
        if not begins_pass:
            return
        # Probe again: a shuffle that tfdist cannot seed would give some samples to two ranks, and
        # some to none.
        length = self._facts["elements"] = count_batches(self._dataset)
        if length:  # also without hooks, since a callback may shuffle
            self._facts["samples"] = self._probe.checksum()


def _has_hooks(dataset: keras.utils.PyDataset) -> bool:
    base = py_dataset_class()
    names = ("on_epoch_begin", "on_epoch_end")
    return any(
        getattr(type(dataset), name, None) is not getattr(base, name, None) for name in names
    )


def _without_rows(part: tf.Tensor) -> object:
    if part is None or tf.is_tensor(part):
        return slice_batch(part, 0, 0)
    if isinstance(part, np.ndarray) and part.ndim:
        return part[:0].copy()
    if hasattr(part, "tocsr"):
        return part.tocsr()[:0]
    if not getattr(part, "shape", ()):
        raise CannotSplitError(Unsplit.NO_BATCH_AXIS, type(part).__name__)
    return part[:0]
