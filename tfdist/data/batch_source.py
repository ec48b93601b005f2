"""The interface to what one rank reads in a Keras method or a custom training loop."""

from __future__ import annotations

import abc
from collections.abc import Sequence
from typing import Literal, Protocol

import tensorflow as tf

from tfdist.data.batches import Padding
from tfdist.data.datasets.skipping import Skippable

Elements = Literal["shards", "fingerprinted shards", "replica batches", "whole batches"]
"""What an element of a source's dataset is.

```
shards                 the shard of the one local replica, or a tuple with that of each
fingerprinted shards   a pair: the fingerprint of all that was read so far, and the shards
replica batches        the batch of one replica; a step takes an element for each local replica
whole batches          a batch that the step shards itself
```
"""


class BatchSource(Protocol):
    """The input of a `RankDataset`. Subclass it to inherit the defaults.

    Implemented by `GlobalInput`, `PerRankInput`, `PreshardedInput`, `SplitInput`, `ReadOnceInput`
    and the clients of federated averaging.

    Attributes:
        common_dataset: The dataset that all ranks have in common, if there is one. It is inspected
            to explain why the ranks' fingerprints differ.
        is_per_rank: Whether the data is this rank's own, so that other ranks may have more or less.
    """

    common_dataset: tf.data.Dataset | None = None
    is_per_rank: bool = False

    @property
    @abc.abstractmethod
    def dataset(self) -> tf.data.Dataset:
        """The dataset that this rank iterates.

        It is fetched again for each new iterator, so it may change between epochs.
        """

    @property
    @abc.abstractmethod
    def elements(self) -> Elements:
        """The format of the elements of `dataset`."""

    @property
    def undecoded(self) -> tf.data.Dataset:
        """The cheapest dataset that shares the shuffles and caches of `dataset`.

        A resumed run iterates it to replay earlier epochs.
        """
        return self.dataset

    @property
    def repeats_work(self) -> bool:
        """Whether this rank processes other ranks' samples too, which `shard_input` could avoid."""
        return False

    @property
    def client_datasets(self) -> list[tf.data.Dataset]:
        """The datasets of federated clients, whose transformations `dataset` hides."""
        return []

    @property
    def padding(self) -> Padding:
        """How to pad shards to the longest sample of all ranks; empty if they need none."""
        return ()

    @property
    def num_batches(self) -> tf.Tensor:
        """The steps of one pass, as a `tf.data` cardinality; equal on all ranks."""
        return tf.constant(tf.data.UNKNOWN_CARDINALITY, tf.int64)

    @abc.abstractmethod
    def skip(self, steps: int) -> BatchSource:
        """Returns this source without its first steps, to resume within an epoch."""

    def skippable(self) -> Skippable | None:
        """Returns a version of `dataset` that can drop its first steps without decoding them.

        Returns None if this source has no such version.
        """
        return None

    def check_shards(self, shards: Sequence[object]) -> None:
        """Checks the shards of each batch that is read eagerly. This may be a collective."""
        return None

    def batch_like(self, *, may_read: bool) -> object:
        """Returns specs or tensors to build a model from.

        `may_read` allows reading a batch if shapes are unknown.
        """
        return self.dataset.element_spec
