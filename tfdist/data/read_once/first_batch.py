"""Detects Python input that the script has already split by rank.

Only rank 0 reads Python input, so the job would silently train on only rank 0's part of the data.
The symptom is that the ranks' first batches differ. But they also differ if the input shuffles or
augments without a seed, which is harmless.

If first batches differ and the script has asked for its rank, the input is refused at once.
Otherwise the first epoch must show that the ranks have the same data, in one of two ways:

```
shuffled     rank 0 reads one of the other rank's first samples
augmented    a tensor, such as the labels, has the same irregular sequence on both ranks
```
"""

from __future__ import annotations

import functools
import json
import math
from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tfdist.comm.coordinator import Coordinator
from tfdist.data.read_once.reading import Pass
from tfdist.errors import UnsupportedError

_PURPOSE = "compare the first batch"
# An epoch that covers 5% of shuffled data misses all of these once in 500,000 times.
_NUM_SAMPLES = 256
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
    """Returns the ranks whose batch differs from rank 0's batch.

    A batch of None differs from any real batch.

    This is a collective: every rank must call it.
    """
    coordinator.barrier(_PURPOSE)
    summaries = list(map(json.loads, coordinator.gather_texts(json.dumps(_summarize(batch)))))
    return [rank for rank, own in enumerate(summaries) if not _are_alike(own, summaries[0])]


def may_be_split_error(ranks: Sequence[int]) -> UnsupportedError:
    """Returns the error for first batches that differ in a script that has asked for its rank."""
    return UnsupportedError(
        "The first batch differs between ranks, and the script has read its rank, by which it may "
        f"have split the data. {_REMEDIES}",
        ranks=list(ranks[:8]),
    )


class Search:
    """Watches rank 0's batches for evidence that another rank has the same data.

    Call it with each batch, and with None at the end. It raises `UnsupportedError` if it has found
    no evidence by then.

    Args:
        wanted: The other rank's first samples, from `samples_of`.
        rank: The other rank.
        num_batches: The number of batches after which to give up; None to search until the end.
    """

    def __init__(self, wanted: np.ndarray, rank: int, num_batches: int | None) -> None:
        self._wanted = wanted
        self._rank = rank
        self._num_left = num_batches or math.inf
        self._own = wanted[:0]
        self._is_over = not len(wanted)

    def __call__(self, batch: object) -> None:
        if self._is_over:
            return
        self._num_left -= 1
        samples = samples_of(batch)
        if samples.shape[1:] == self._wanted.shape[1:]:
            self._own = np.concatenate([self._own, samples])[: len(self._wanted)]
            self._is_over = bool(_are_close(samples, self._wanted[:, None]).all(axis=2).any())
        is_last = batch is None or self._num_left <= 0
        if is_last and not self._is_over:
            self._is_over = True
            if not _have_same_order(self._own, self._wanted[: len(self._own)]):
                raise UnsupportedError(
                    "Rank 0 has read none of another rank's first samples, so the script may have "
                    f"split the data. {_REMEDIES}",
                    rank=self._rank,
                )


def _have_same_order(own: np.ndarray, other: np.ndarray) -> bool:
    """Returns whether some tensor, such as the labels, has one irregular sequence on both ranks.

    That would not happen if the ranks had different parts of the data.
    """
    are_equal = _are_close(own, other).all(axis=0)
    return any(_is_irregular(own[:, part]) for part in np.flatnonzero(are_equal))


def _is_irregular(values: np.ndarray) -> bool:
    """Returns whether a sequence is neither constant, sorted nor periodic.

    Sorted or periodic labels prove nothing, since they can be the same in each part of a split.
    So can a counter, such as that of `enumerate`.
    """
    distinct, numbers = np.unique(values, axis=0, return_inverse=True)
    numbers = numbers.ravel()
    changes = np.diff(numbers)
    is_grouped = np.count_nonzero(changes) < len(distinct) < len(numbers)
    is_sorted = is_grouped or (changes >= 0).all() or (changes <= 0).all()
    periods = range(1, len(numbers) // 2 + 1)
    is_periodic = any(np.array_equal(numbers[step:], numbers[:-step]) for step in periods)
    return not is_sorted and not is_periodic


def samples_of(batch: object) -> np.ndarray:
    """Returns a few random projections of each sample, by which it can be recognized.

    The result has the shape (samples, tensors, projections).
    """
    parts = [_project(part) for part in _parts(batch)]
    parts = [part for part in parts if len(part) == len(parts[0])]
    return np.stack(parts, axis=1) if parts else np.zeros((0, 0, _NUM_PROJECTIONS))


def read_samples(batches: Pass) -> np.ndarray:
    """Reads up to `_NUM_SAMPLES` samples, and returns their projections (see `samples_of`).

    That many are read so that an epoch of shuffled data on rank 0 very likely contains one of them.
    """
    samples = samples_of(batches.peek())[:0]
    while max(len(samples), batches.position) < _NUM_SAMPLES and batches.peek() is not None:
        more = samples_of(batches.read())
        if more.shape[1:] == samples.shape[1:]:
            samples = np.concatenate([samples, more])
    return samples[:_NUM_SAMPLES]


def _parts(batch: object) -> list[object]:
    """Returns the tensors of a batch, each with a row for each sample."""
    parts: list[object] = []
    for part in tf.nest.flatten(batch):
        if isinstance(part, tf.RaggedTensor):
            parts.append(part.to_tensor())
        elif isinstance(part, tf.SparseTensor):  # its dense form may be huge
            rows, *others = part.indices.numpy().T
            values = _as_numbers(part.values) * np.cos(sum(others))
            parts.append(np.bincount(rows, values.real, int(part.dense_shape[0])))
        else:
            parts += filter(_has_values, tf.nest.flatten(part, expand_composites=True))
    return parts


def _has_values(part: object) -> bool:
    return part is not None and not (isinstance(part, tf.Tensor) and part.dtype == tf.variant)


def _as_numbers(tensor: object) -> np.ndarray:
    array = np.atleast_1d(np.asarray(tensor))
    if array.dtype.kind not in "OSU":
        return array
    # Empty strings count as zero, so that padding does not change a sample.
    hashes = tf.strings.to_hash_bucket_fast(array, 2**31)
    return tf.where(tf.strings.length(array) > 0, hashes, 0).numpy()


def _summarize(batch: object) -> list[list[float]]:
    """Returns a few numbers for each tensor, which depend on its samples and their order."""
    projections = map(_project, _parts(batch))
    return [(np.cos(np.arange(len(rows))) @ rows).tolist() for rows in projections]


def _are_alike(one: list[list[float]], other: list[list[float]]) -> bool:
    if len(one) != len(other):
        return False
    return not one or bool(_are_close(np.array(one), np.array(other)).all())


def _project(samples: object) -> np.ndarray:
    """Returns a few random projections of each sample.

    Of a large sample, only every n-th value is used, so that at most `_MAX_VALUES` remain.
    """
    array = _as_numbers(samples)
    rows = array.reshape(len(array), array[:1].size)
    values = rows[:, :: 1 + rows.shape[1] // _MAX_VALUES].real.astype(np.float64)
    return np.nan_to_num(values, posinf=0, neginf=0) @ _weights()[: values.shape[1]]


@functools.cache
def _weights() -> np.ndarray:
    # Unlike `default_rng`, this generator draws the same numbers in every version of NumPy.
    return np.random.RandomState(0).standard_normal((_MAX_VALUES, _NUM_PROJECTIONS))


def _are_close(rows: np.ndarray, other: np.ndarray) -> np.ndarray:
    return np.linalg.norm(rows - other, axis=-1) <= _TOLERANCE * np.linalg.norm(rows, axis=-1)
