"""Finds input that the script has split by rank, of which rank 0 would read only a part.

Ranks also have different first batches if the input shuffles or augments without a seed, which is
harmless when rank 0 reads for all. So a difference is judged by what else is known:

```
the script knows its rank    refused at once, since it may have split the data
a PyDataset                  refused after the first pass, unless rank 0 has found in it a sample
                             of another rank, or that rank's samples change with each read
```
"""

from __future__ import annotations

import functools
import json
from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist.comm.coordinator import Coordinator
from tfdist.errors import UnsupportedError

_PURPOSE = "compare the first batch"
# A coin that is tossed for a whole batch rarely falls alike this often.
_NUM_REREADS = 8
_MAX_VALUES = 4096  # of each sample
_NUM_PROJECTIONS = 3
_TOLERANCE = 1e-4  # hosts may round differently
_REMEDIES = (
    "Rank 0 reads Python input for all ranks, so it needs all of the data. If the script splits it "
    "by rank, remove that, and pass shard_input=True to spread the work; or wrap it in a "
    "tf.data.Dataset with AutoShardPolicy.OFF, which states that each rank has its own. If it only "
    'shuffles or augments at random, seed it alike on all ranks, or pass check_input="off".'
)


def differing_ranks(batch: object, coordinator: Coordinator) -> list[int]:
    """Returns the ranks whose batch is not rank 0's; a rank that has none counts as different.

    This is a collective: every rank must call it.
    """
    coordinator.barrier(_PURPOSE)
    summaries = list(map(json.loads, coordinator.gather_texts(json.dumps(_summarize(batch)))))
    return [rank for rank, own in enumerate(summaries) if not _are_alike(own, summaries[0])]


def may_be_split_error(ranks: Sequence[int]) -> UnsupportedError:
    """Returns the error for ranks that differ in a script that knows its rank."""
    return UnsupportedError(
        "The first batch differs between ranks, and the script has read its rank, by which it may "
        f"have split the data. {_REMEDIES}",
        ranks=list(ranks[:8]),
    )


class Search:
    """Looks in a pass of rank 0 for any of another rank's samples, and refuses it without one."""

    def __init__(self, samples: np.ndarray, rank: int, num_batches: int) -> None:
        self._samples = samples
        self._rank = rank
        self._num_left = num_batches

    @classmethod
    def among_ranks(
        cls,
        dataset: keras.utils.PyDataset,
        num_batches: int,
        other: int,
        rank: int,
        coordinator: Coordinator,
    ) -> Search | None:
        """Takes the samples from rank `other`; None if they cannot be recognized.

        This is a collective: every rank must call it.
        """
        samples = _fixed_samples(dataset) if rank == other else None
        text = coordinator.first_text(
            _PURPOSE, "" if samples is None else json.dumps(samples.tolist())
        )
        return cls(np.array(json.loads(text)), other, num_batches) if text else None

    def __call__(self, batch: object) -> None:
        if not self._num_left:
            return
        self._num_left -= 1
        rows = _project(_first_input(batch))
        if any(_are_close(rows, sample).any() for sample in self._samples):
            self._num_left = 0
        elif not self._num_left:
            raise UnsupportedError(
                "Another rank's PyDataset has samples that rank 0's lacks, so this pass has missed "
                f"them. {_REMEDIES}",
                rank=self._rank,
            )


def _fixed_samples(dataset: keras.utils.PyDataset) -> np.ndarray | None:
    """Projects the samples of the first batch; None if they are augmented at random."""
    first = _project(_first_input(dataset[0]))
    for _ in range(_NUM_REREADS):
        if not np.array_equal(first, _project(_first_input(dataset[0]))):
            return None
    return first


def _first_input(batch: object) -> object:
    return tf.nest.flatten(batch)[0]


def _summarize(batch: object) -> list[list[float]]:
    """Returns a few numbers for each tensor, which depend on its samples and their order."""
    parts = tf.nest.flatten(batch, expand_composites=True)
    tensors = [part for part in parts if isinstance(part, tf.Tensor) and part.dtype != tf.variant]
    projections = map(_project, tensors)
    return [(np.cos(np.arange(len(rows))) @ rows).tolist() for rows in projections]


def _are_alike(one: list[list[float]], other: list[list[float]]) -> bool:
    if len(one) != len(other):
        return False
    return not one or bool(_are_close(np.array(one), np.array(other)).all())


def _project(samples: object) -> np.ndarray:
    """Returns random projections of each sample, from evenly spaced values."""
    array = np.atleast_1d(np.asarray(samples))
    if array.dtype.kind in "OSU":
        array = tf.strings.to_hash_bucket_fast(array, 2**31).numpy()
    rows = array.reshape(len(array), array[:1].size)
    values = rows[:, :: 1 + rows.shape[1] // _MAX_VALUES].real.astype(np.float64)
    return np.nan_to_num(values, posinf=0, neginf=0) @ _weights()[: values.shape[1]]


@functools.cache
def _weights() -> np.ndarray:
    # Unlike `default_rng`, this generator draws the same numbers in every version of NumPy.
    return np.random.RandomState(0).standard_normal((_MAX_VALUES, _NUM_PROJECTIONS))


def _are_close(rows: np.ndarray, other: np.ndarray) -> np.ndarray:
    return np.linalg.norm(rows - other, axis=-1) <= _TOLERANCE * np.linalg.norm(rows, axis=-1)
