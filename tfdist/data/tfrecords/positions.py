"""Positions: the integers that stand for records until the records are read.

Shuffling all records needs no buffer, since each position holds the key of its pass's permutation:

```
position = key of the pass << 27 | place in the pass
```

A cipher with that key turns the place into the number of a record. So any part of a pass can be
computed without the rest. A global batch is a range of positions, which is created without any work
for each sample.
"""

from __future__ import annotations

import tensorflow as tf
from tensorflow.python.data.ops import dataset_ops

from tfdist.data.analysis.chain import kind_of
from tfdist.data.analysis.dataset_info import DatasetInfo
from tfdist.data.datasets.rebuild import Batching, no_autograph

_NUM_PLACES = 2**27
_NUM_KEYS = 2**35
_KEY_LENGTH = 16
_BLOCK = 2**16
_ROUNDS = 16  # with TensorFlow's 4, the orders of two keys are correlated


class PermutationDataset(dataset_ops.UnaryDataset):
    """The positions of one shuffled pass.

    The key of the pass is a hash of the order of a short, ordinary `shuffle`. Seeds, checkpoints
    and the comparison of ranks therefore treat this dataset as they treat any shuffle.
    """

    def __init__(self, shuffle: tf.data.Dataset, length: int) -> None:
        self.length = length
        self.origins = shuffle.batch(_KEY_LENGTH).map(no_autograph(_origin_of))
        positions = self.origins.flat_map(
            no_autograph(lambda origin: tf.data.Dataset.range(origin, origin + length))
        ).apply(tf.data.experimental.assert_cardinality(length))
        super().__init__(shuffle, positions._variant_tensor)

    @property
    def element_spec(self) -> tf.TensorSpec:
        return tf.TensorSpec([], tf.int64)

    def as_shuffled_range(self) -> tf.data.Dataset:
        """Returns an ordinary shuffle of all positions, with a key that is the same in every pass.

        A position then always means the same record, so `shard_input` can give a rank a fixed
        share.
        """
        (shuffle,) = self._inputs()
        seed = int(shuffle._seed) + int(shuffle._seed2)
        return tf.data.Dataset.range(self.length).shuffle(self.length, seed % tf.int32.max)


def key_source() -> tf.data.Dataset:
    """Returns the dataset that is shuffled for a `PermutationDataset`."""
    return tf.data.Dataset.range(_KEY_LENGTH)


def _origin_of(order: tf.Tensor) -> tf.Tensor:
    return tf.bitcast(tf.fingerprint(order[None]), tf.int64)[0] % _NUM_KEYS * _NUM_PLACES


def number_at(position: tf.Tensor, length: int) -> tf.Tensor:
    """Returns the number of the record at a position of a `PermutationDataset`."""
    return permuted(position, position % _NUM_PLACES, length)


def permuted(position: tf.Tensor, place: tf.Tensor, length: int) -> tf.Tensor:
    """Returns the record number at `place`, in the permutation of the pass of `position`."""
    seed = position // tf.constant([_NUM_PLACES, _NUM_PLACES * 2**16, 2**62], tf.int64)

    def encrypt(place: tf.Tensor, last: int) -> tf.Tensor:
        return tf.raw_ops.RandomIndexShuffle(
            index=place, seed=seed, max_index=tf.constant(last, tf.int64), rounds=_ROUNDS
        )

    if (length - 1).bit_count() != 1:
        return encrypt(place, length - 1)
    # If the last index is a power of two, TensorFlow may return one number twice. So permute one
    # extra index, and encrypt again where the result is that index.
    number = encrypt(place, length)
    return tf.where(number == length, encrypt(number, length), number)


def global_batches(batching: Batching, samples: tf.data.Dataset) -> tf.data.Dataset:
    """Batches unmapped samples. Positions of records are batched from ranges, which is faster."""
    blocks = None if batching.size is None else _blocks(samples, 0, _NUM_PLACES)
    if blocks is None:
        return batching.global_batches(samples)
    return blocks.rebatch(batching.size, batching.drops_remainder)


def _blocks(dataset: tf.data.Dataset, start: int, stop: int) -> tf.data.Dataset | None:
    """Returns elements `start` to `stop` of a dataset of record positions, grouped in vectors.

    Returns None unless those positions can be computed as ranges of consecutive integers.
    """
    kind = kind_of(dataset)
    if isinstance(dataset, PermutationDataset):
        return _ranges(dataset.origins, start, min(stop, dataset.length))
    if DatasetInfo.index.is_set(dataset):
        return _ranges(tf.data.Dataset.range(1), start, min(stop, int(dataset.cardinality())))
    if kind in ("assert_cardinality", "options", "prefetch"):
        return _blocks(dataset._inputs()[0], start, stop)
    if kind not in ("repeat", "skip", "take"):
        return None

    (upstream,) = dataset._inputs()
    count = int(dataset._count)
    if kind == "repeat":
        blocks = _blocks(upstream, start, stop) if (start, stop) == (0, _NUM_PLACES) else None
        return None if blocks is None else blocks.repeat(count)
    if not 0 <= count < _NUM_PLACES:
        return None
    if kind == "take":
        return _blocks(upstream, start, min(stop, count))
    return _blocks(upstream, start + count, stop + count)


def _ranges(origins: tf.data.Dataset, start: int, stop: int) -> tf.data.Dataset:
    @no_autograph
    def of_pass(origin: tf.Tensor) -> tf.data.Dataset:
        end = origin + stop
        firsts = tf.data.Dataset.range(origin + min(start, stop), end, _BLOCK)
        return firsts.map(
            no_autograph(lambda first: tf.range(first, tf.minimum(first + _BLOCK, end)))
        )

    return origins.flat_map(of_pass)
