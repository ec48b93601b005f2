"""Finds a `PyDataset` that the script has split by rank already, since it is sharded again.

The checksum of each step covers only scalar labels of Python data: the rest may be augmented.
"""

import logging
from collections.abc import Callable

import numpy as np
import tensorflow as tf

from tfdist.comm.process_group import ProcessGroup
from tfdist.errors import RankMismatchError

_log = logging.getLogger(__name__)
# A coin that each rank tosses for a whole batch gives a false alarm about once in 100,000 jobs.
_NUM_REREADS = 8
_MAX_VALUES = 2**20  # of each array
_NUM_GROUPS = 16  # a fixed number, since ranks may have different numbers of arrays
_TOLERANCE = 1e-4  # hosts may round differently
_PROBLEM = (
    "All ranks must read the same samples in the same order, since each takes its shard of each "
    "batch, but this PyDataset is Python code that yields different samples on each rank. Give "
    "every rank all files, sorted, and seed what shuffles them alike; with `shard_input=True` a "
    "rank still reads only its share. To split the data yourself, use tfdist.horovod. If only "
    'their augmentation differs, pass check_input="off".'
)


def compare_first_batch(batch: object, reread: Callable[[], object], group: ProcessGroup) -> None:
    """Reports a batch that differs between ranks, and not at random.

    Other classes are an error. Anything else is a warning, since it may be augmentation that is
    seeded by rank. This is a collective: every rank must call it. It reads nothing if all agree.
    """
    own = _summarize(batch)
    by_rank = group.all_gather_stacked(own, "compare the first batch")
    differs = ~_are_close(by_rank, by_rank[0])  # by rank and part
    for _ in range(_NUM_REREADS):
        if not differs.any():
            return
        # All ranks read equally often, which keeps their cursors and generators in step.
        is_fixed = _are_close(_summarize(reread()), own).astype(np.int64)
        differs &= group.all_gather_stacked(is_fixed, "compare the first batch again").all(0)
    if differs[:, 0].any():
        raise RankMismatchError(_PROBLEM, ranks=np.flatnonzero(differs[:, 0]).tolist())
    if differs.any() and group.rank == 0:
        _log.warning("%s", _PROBLEM)


def _summarize(batch: object) -> np.ndarray:
    """Returns a row for one-hot labels, and one for each array.

    So an array that is augmented at random does not hide another, as in a dictionary.
    """
    parts = batch if isinstance(batch, tuple | list) else [batch]
    arrays, targets = _arrays_in(parts[:2]), _arrays_in(parts[1:2])
    one_hot = [
        array
        for array in targets
        if array.ndim == 2 and np.isin(array, (0, 1)).all() and (array.sum(1) == 1).all()
    ]
    groups = [arrays[first::_NUM_GROUPS] for first in range(_NUM_GROUPS)]
    return np.array([_project(group) for group in (one_hot, *groups)])


def _arrays_in(nest: object) -> list[np.ndarray]:
    parts = tf.nest.flatten(nest, expand_composites=True)
    arrays = [np.asarray(part) for part in parts if isinstance(part, np.ndarray | tf.Tensor)]
    return [array for array in arrays if array.dtype.kind in "biuf"]


def _project(arrays: list[np.ndarray]) -> np.ndarray:
    """Returns a random projection and the norm of evenly spaced values."""
    random = np.random.default_rng(0)
    summary = np.zeros(2)
    for array in arrays:
        spaced = array.flat[:: 1 + array.size // _MAX_VALUES]
        values = np.nan_to_num(spaced.astype(np.float64), posinf=0, neginf=0)
        summary += values @ random.standard_normal(values.size), np.linalg.norm(values)
    return summary


def _are_close(one: np.ndarray, other: np.ndarray) -> np.ndarray:
    return np.abs(one - other).max(-1) <= _TOLERANCE * np.maximum(one[..., 1], other[..., 1])
