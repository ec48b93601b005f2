"""Refuses a `PyDataset` that the script has split by rank already, since it is sharded again.

The checksum of each step covers only scalar labels of Python data: the rest may be augmented.
"""

from collections.abc import Callable

import numpy as np
import tensorflow as tf

from tfdist.comm.process_group import ProcessGroup
from tfdist.errors import RankMismatchError

# A coin that each rank tosses for a whole batch gives a false alarm less than once in 100,000.
_NUM_REREADS = 8
_TOLERANCE = 1e-4  # hosts may round differently


def compare_first_batch(batch: object, reread: Callable[[], object], group: ProcessGroup) -> None:
    """Raises if a batch's targets differ between ranks, and not at random.

    This is a collective: every rank must call it. It reads nothing unless they differ.
    """
    own = _summarize(batch)
    by_rank = group.all_gather_stacked(own, "compare the first batch")
    if all(_is_close(summary, by_rank[0]) for summary in by_rank):
        return
    is_fixed = all(_is_close(_summarize(reread()), own) for _ in range(_NUM_REREADS))
    if group.all_gather_stacked(np.array(int(is_fixed)), "compare the first batch again").all():
        raise RankMismatchError(
            "All ranks must read the same samples in the same order, since each takes its shard "
            "of each batch, but this PyDataset is Python code that yields different samples on "
            "each rank. Give every rank all files, sorted, and seed what shuffles them alike; with "
            "`shard_input=True` a rank still reads only its share. To split the data yourself, use "
            "tfdist.horovod.",
            ranks=[rank for rank, other in enumerate(by_rank) if not _is_close(other, by_rank[0])],
        )


def _summarize(batch: object) -> np.ndarray:
    """Returns a random projection and the norm of the targets, or of a batch without any."""
    has_targets = isinstance(batch, tuple | list) and len(batch) > 1 and batch[1] is not None
    compared = batch[1] if has_targets else batch  # type: ignore[index]
    random = np.random.default_rng(0)
    summary = np.zeros(2)
    for part in tf.nest.flatten(compared, expand_composites=True):
        array = np.asarray(part) if isinstance(part, np.ndarray | tf.Tensor) else np.empty(0)
        if array.dtype.kind in "biuf":
            values = np.nan_to_num(array.astype(np.float64).ravel(), posinf=0, neginf=0)
            summary += values @ random.standard_normal(values.size), np.linalg.norm(values)
    return summary


def _is_close(one: np.ndarray, other: np.ndarray) -> bool:
    return bool(np.abs(one - other).max() <= _TOLERANCE * max(one[1], other[1]))
