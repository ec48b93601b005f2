"""Finds input that the script has split by rank, of which rank 0 would read only a part.

Ranks also have different first batches if the input shuffles or augments without a seed, which is
harmless when rank 0 reads for all. So a difference is judged by what else is known:

```
the script knows its rank    refused at once; a later training input after its first epoch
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
from typing import cast, NamedTuple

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
    "by rank, remove that (a PyDataset with shard_input=True spreads the work); or wrap it in a "
    "tf.data.Dataset with AutoShardPolicy.OFF, which states that each rank has its own samples, in "
    "batches of its share. If it only shuffles or augments at random, give it a new generator that "
    'is seeded alike on all ranks, or pass check_input="off".'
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


class Wanted(NamedTuple):
    """The first samples of a rank whose batch differs from rank 0's.

    Attributes:
        samples: Their projections.
        part: Which tensor of a batch they are from.
        num_batches: Within how many batches rank 0 must read one; 0 if that is unknown.
    """

    rank: int
    samples: list[list[float]]
    part: int = 0
    num_batches: int = 0


class Search:
    """Looks in rank 0's batches for another rank's samples, and refuses input without any.

    Args:
        first: This rank's first batch.
        wanted: The samples to find.
        is_one_pass: Whether one must be found before the input ends, since none can recur.
    """

    def __init__(self, first: object, wanted: Wanted, *, is_one_pass: bool) -> None:
        self._wanted = wanted
        self._is_one_pass = is_one_pass
        self._own = samples_of(first, wanted.part)[:_NUM_SAMPLES]
        self._others = np.array(wanted.samples[:_NUM_SAMPLES])
        self._num_read = 0
        self._recurrences = np.full(len(self._own), -1)  # the first batch is shown too
        self._is_over = not len(self._own) or not len(self._others)

    def __call__(self, batch: object) -> None:
        if self._is_over or (batch is None and not self._is_one_pass):
            return
        rows = samples_of(batch, self._wanted.part)
        if _are_close(rows, self._others[:, None]).any():
            self._is_over = True
            return
        self._num_read += 1
        self._recurrences += _are_close(rows, self._own[:, None]).any(axis=1)
        has_cycled = self._recurrences.min() > 0 and self._recurrences.sum() >= _MIN_RECURRENCES
        if batch is None or has_cycled or self._num_read == self._wanted.num_batches:
            self._is_over = True
            raise UnsupportedError(
                "Another rank's input has samples that rank 0's lacks, so they have been missed. "
                f"{_REMEDIES}",
                rank=self._wanted.rank,
            )


def samples_of(batch: object, part: int = 0) -> np.ndarray:
    """Returns the projections by which the samples of one tensor of a batch are recognized."""
    parts = _parts(batch)
    return _project(parts[part] if part < len(parts) else ())


def read_samples(batches: Pass, x: object, spec: object, rank: int) -> Wanted:
    """Reads enough samples that an unseeded split shares some with that of another rank."""
    length = count_batches(x) if isinstance(x, py_dataset_class()) else None
    part = _fixed_part(cast(Sequence[object], x), length, spec) if length else None
    samples: list[list[float]] = []
    while max(len(samples), batches.position) < _NUM_SAMPLES and batches.peek() is not None:
        samples += samples_of(batches.read(), part or 0).tolist()
    if part is None or length is None:
        return Wanted(rank, samples)
    return Wanted(rank, samples, part, length)


def _fixed_part(dataset: Sequence[object], length: int, spec: object) -> int | None:
    """Returns the first tensor of a batch that is neither augmented at random nor padded."""
    specs = [one for one in tf.nest.flatten(spec) if not isinstance(one, tf.OptionalSpec)]
    if not all(isinstance(one, tf.TensorSpec) for one in specs):
        return None
    indices = {0, length // 2, length - 1}
    shapes = [[np.asarray(one).shape[1:] for one in _parts(dataset[index])] for index in indices]
    reads = [list(map(_project, _parts(dataset[0]))) for _ in range(1 + _NUM_REREADS)]
    for part, (first, *others) in enumerate(zip(*reads, strict=False)):
        is_padded = len({tuple(of_batch[part : part + 1]) for of_batch in shapes}) > 1
        if not is_padded and all(np.array_equal(first, again) for again in others):
            return part
    return None


def _parts(batch: object) -> list[object]:
    return list(filter(_has_values, tf.nest.flatten(batch, expand_composites=True)))


def _has_values(part: object) -> bool:
    return part is not None and not (isinstance(part, tf.Tensor) and part.dtype == tf.variant)


def _summarize(batch: object) -> list[list[float]]:
    """Returns a few numbers for each tensor, which depend on its samples and their order."""
    projections = map(_project, _parts(batch))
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
