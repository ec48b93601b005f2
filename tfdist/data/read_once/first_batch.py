"""Finds input that the script has split by rank, of which rank 0 would read only a part.

Ranks also have different first batches if the input shuffles or augments without a seed, which is
harmless when rank 0 reads for all. So a difference is judged by what else is known:

```
the script knows its rank    refused at once, since it may have split the data
any input                    refused once rank 0's first samples have recurred, without any sample
                             of another rank's first batch
evaluate and predict         also at the end of the input
a PyDataset                  also after one pass, unless its samples change with each read
```
"""

from __future__ import annotations

import functools
import json
from collections.abc import Sequence
from typing import cast

import numpy as np
import tensorflow as tf

from tfdist._compat.inputs import count_batches, py_dataset_class
from tfdist.comm.coordinator import Coordinator
from tfdist.data.read_once.reading import Pass
from tfdist.errors import UnsupportedError

_PURPOSE = "compare the first batch"
# A coin that is tossed for a whole batch rarely falls alike this often.
_NUM_REREADS = 8
# If all ranks have the same data, a sample that is found is as likely to be another rank's.
_MIN_RECURRENCES = 20
_NUM_SAMPLES = 64
_MAX_VALUES = 1024  # of each sample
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
    """Looks in rank 0's batches for another rank's first samples, and refuses input without any.

    Args:
        own: The projections of this rank's first samples.
        others: Those of rank `rank`.
        rank: The first rank whose batch differs.
        num_batches: Within how many batches one must be found; 0 if that is unknown.
        is_one_pass: Whether one must be found before the input ends, since none can recur.
    """

    def __init__(
        self, own: np.ndarray, others: np.ndarray, rank: int, num_batches: int, *, is_one_pass: bool
    ) -> None:
        self._is_one_pass = is_one_pass
        self._own = own
        self._others = others
        self._rank = rank
        self._num_batches = num_batches
        self._num_read = 0
        self._recurrences = np.full(len(own), -1)  # the first batch is shown too
        self._is_over = not len(own) or not len(others)

    def __call__(self, batch: object) -> None:
        if self._is_over or (batch is None and not self._is_one_pass):
            return
        rows = _project(_first_input(batch))
        if _are_close(rows, self._others[:, None]).any():
            self._is_over = True
            return
        self._num_read += 1
        self._recurrences += _are_close(rows, self._own[:, None]).any(axis=1)
        has_cycled = self._recurrences.min() > 0 and self._recurrences.sum() >= _MIN_RECURRENCES
        if batch is None or has_cycled or self._num_read == self._num_batches:
            self._is_over = True
            raise UnsupportedError(
                "Another rank's input has samples that rank 0's lacks, so they have been missed. "
                f"{_REMEDIES}",
                rank=self._rank,
            )


def samples_of(batch: object) -> np.ndarray:
    """Returns the projections by which the first samples of a batch are recognized."""
    return _project(_first_input(batch))[:_NUM_SAMPLES]


def read_samples(batches: Pass) -> np.ndarray:
    """Reads enough samples that an unseeded split shares some with that of another rank."""
    samples = samples_of(None)
    while (
        len(samples) < _NUM_SAMPLES
        and batches.position < _NUM_SAMPLES
        and batches.peek() is not None
    ):
        samples = np.concatenate([samples, samples_of(batches.read())])
    return samples


def length_if_fixed(x: object, spec: object) -> int:
    """Returns the length of a `PyDataset` whose samples are the same in each read; else 0."""
    # Padding would change a sample with its batch.
    first = tf.nest.flatten(spec)[0]
    has_shape = isinstance(first, tf.TensorSpec) and first.shape[1:].is_fully_defined()
    if not (has_shape and isinstance(x, py_dataset_class()) and (length := count_batches(x))):
        return 0
    dataset = cast(Sequence[object], x)
    samples = samples_of(dataset[0])
    rereads = (samples_of(dataset[0]) for _ in range(_NUM_REREADS))
    return length if all(np.array_equal(samples, again) for again in rereads) else 0


def _first_input(batch: object) -> object:
    parts = tf.nest.flatten(batch, expand_composites=True)
    return next((part for part in parts if _has_values(part)), ())


def _has_values(part: object) -> bool:
    return part is not None and not (isinstance(part, tf.Tensor) and part.dtype == tf.variant)


def _summarize(batch: object) -> list[list[float]]:
    """Returns a few numbers for each tensor, which depend on its samples and their order."""
    parts = tf.nest.flatten(batch, expand_composites=True)
    projections = map(_project, filter(_has_values, parts))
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
