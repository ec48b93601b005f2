"""Batch sources for per-rank data, and for data that was sharded when it was read."""

from __future__ import annotations

import functools
import json
import zlib
from collections.abc import Sequence
from typing import Any

import numpy as np
import tensorflow as tf
from tensorflow.python.data.experimental.ops import distribute

from tfdist._compat.calls import Call
from tfdist.cluster.world import World
from tfdist.comm.process_group import ProcessGroup
from tfdist.data.analysis.chain import (
    calls_stateful_python,
    holds_datasets,
    operations,
    sources,
    static_batch_size,
)
from tfdist.data.batch_source import BatchSource, Elements
from tfdist.data.batches import local_batch_size, take_shard
from tfdist.data.checks.facts import checksum_of_pipeline, facts_of
from tfdist.data.checks.fingerprint import accumulate, fingerprint_of
from tfdist.data.checks.function_data import BatchCheck, check_function_data, is_common
from tfdist.data.datasets.fast_map import fast_scan
from tfdist.data.datasets.rebuild import on_element
from tfdist.data.datasets.rewrites import with_own_caches
from tfdist.data.python.partial_reads import FINGERPRINT_KEY, SHARDS_KEY
from tfdist.errors import UnsupportedError

_OFF = "AutoShardPolicy.OFF"
_POLICY = tf.data.experimental.AutoShardPolicy
_READERS = (
    "TFRecordDataset",
    "TFRecordDatasetV2",
    "TextLineDataset",
    "FixedLengthRecordDataset",
    "FixedLengthRecordDatasetV2",
)


class PerRankInput(BatchSource):
    """A dataset that differs between ranks. Each local replica takes one element per step.

    A rank whose data has ended takes part with empty batches, until the data of all ranks has
    ended.
    """

    elements: Elements = "replica batches"
    is_per_rank = True

    def __init__(self, dataset: tf.data.Dataset, group: ProcessGroup) -> None:
        self._dataset = dataset
        self._group = group
        self._num_local = group.world.num_local
        self._batch_check: BatchCheck | None = None

    @classmethod
    def of_function(
        cls, dataset: tf.data.Dataset, group: ProcessGroup, *, checks: bool
    ) -> PerRankInput:
        """Creates the source for a dataset of `distribute_datasets_from_function`.

        This is a collective: every rank must call it.
        """
        source = cls(dataset, group)
        # In a graph, the arguments of a pipeline have no values to compare.
        if checks and tf.executing_eagerly() and group.size > 1:
            source._batch_check = group.run_setup(
                lambda: check_function_data(dataset, group), default=None
            )
        return source

    @classmethod
    def by_policy(
        cls,
        dataset: tf.data.Dataset,
        group: ProcessGroup,
        *,
        shards_files: bool,
        checks: bool,
        readers: Sequence[int] = (),
    ) -> PerRankInput:
        """Creates the source for a dataset whose `AutoShardPolicy` is FILE or OFF.

        Each of the rank's batches is split among its replicas. This is a collective: every rank
        must call it.
        """
        may_be_common = False
        if shards_files:
            _check_same_files(dataset, group)
        elif checks:
            may_be_common = check_own_data(dataset, group, _OFF)
        rank_dataset = _shard_files(dataset, group.world, readers) if shards_files else dataset
        count = group.world.num_local

        def split(batch: object) -> tf.data.Dataset:
            shards = [
                tf.data.Dataset.from_tensors(take_shard(batch, local, count))
                for local in range(count)
            ]
            return functools.reduce(tf.data.Dataset.concatenate, shards)

        if count != 1:
            rank_dataset = rank_dataset.flat_map(on_element(split, rank_dataset))
        source = cls(rank_dataset, group)
        if may_be_common:
            source._batch_check = functools.partial(check_own_batch, group=group, cause=_OFF)
        return source

    def check_shards(self, shards: Sequence[object]) -> None:
        check, self._batch_check = self._batch_check, None
        if check is not None:
            check(shards)

    @property
    def dataset(self) -> tf.data.Dataset:
        return self._dataset

    def skip(self, steps: int) -> PerRankInput:
        return PerRankInput(self.dataset.skip(steps * self._num_local), self._group)

    @functools.cached_property
    def num_batches(self) -> tf.Tensor:
        """The largest number of steps of any rank.

        The first access to this property is a collective: every rank must make it.
        """
        lengths = self._group.all_gather_stacked(np.array(self.dataset.cardinality(), np.int64))
        if lengths.min() < 0:
            # The cardinality of some rank is unknown or infinite.
            return tf.constant(lengths.min(), tf.int64)
        return tf.constant(-(-lengths.max() // self._num_local), tf.int64)


class PreshardedInput(BatchSource):
    """A dataset of `ShardReader` elements, which already hold this rank's shards."""

    elements: Elements = "fingerprinted shards"
    common_dataset: tf.data.Dataset

    def __init__(self, dataset: tf.data.Dataset, check: str) -> None:
        self.common_dataset = dataset
        self._check = check

    @functools.cached_property
    def dataset(self) -> tf.data.Dataset:
        check = self._check  # the traced function is cached, and must not keep the data alive

        def read(before: tf.Tensor, element: object) -> tuple[tf.Tensor, object]:
            fields = _unwrapped(element)
            return accumulate(before, fields[FINGERPRINT_KEY][0], fields[SHARDS_KEY], check)

        return fast_scan(self.common_dataset, tf.constant(0, tf.int64), read, "presharded", check)

    def skip(self, steps: int) -> PreshardedInput:
        return PreshardedInput(self.common_dataset.skip(steps), self._check)

    @property
    def num_batches(self) -> tf.Tensor:
        return self.common_dataset.cardinality()

    def batch_like(self, *, may_read: bool) -> object:
        return _unwrapped(self.common_dataset.element_spec)[SHARDS_KEY][0]


def _unwrapped(element: object) -> Any:
    """Removes the tuple that Keras 2 puts around an element."""
    return element[0] if isinstance(element, tuple) and len(element) == 1 else element


def has_per_rank_data(call: Call) -> bool:
    """Returns whether the input of a call, such as `fit`, differs between ranks."""
    data = call.arguments.get("x")
    return is_per_rank(data) or type(data).__name__ == "DatasetCreator"


def is_per_rank(data: object) -> bool:
    """Returns whether the input of a Keras method differs between ranks.

    A dataset declares that by its `AutoShardPolicy`, and a distributed dataset by an attribute.
    """
    if not isinstance(data, tf.data.Dataset):
        return getattr(data, "is_per_rank", False)
    with tf.init_scope():  # TensorFlow warns if options are read while tracing
        policy = data.options().experimental_distribute.auto_shard_policy
        return policy in (_POLICY.FILE, _POLICY.OFF)


def check_own_data(dataset: tf.data.Dataset, group: ProcessGroup, cause: str) -> bool:
    """Refuses a dataset that is declared as per-rank data, but is the same on all ranks.

    This is a collective: every rank must call it.

    Returns:
        Whether the check is inconclusive, so that the caller must also run `check_own_batch`. Equal
        pipelines may still yield different data if they have parts that cannot be inspected, or if
        they read files that differ between hosts.
    """
    if not is_common(checksum_of_pipeline(dataset), group):
        return False
    if calls_stateful_python(dataset) or any(map(_may_load, sources(dataset))):
        return True
    raise _common_data_error(cause)


def check_own_batch(batch: object, group: ProcessGroup, cause: str) -> None:
    """Refuses a first batch that is the same on all ranks. This is a collective."""
    # Equal labels suffice, since random augmentation would hide that the images are the same.
    if is_common(int(fingerprint_of(batch, "all")), group):
        raise _common_data_error(cause)


def _may_load(source: tf.data.Dataset) -> bool:
    outputs = [output for op in operations(source) for output in op.outputs]
    parts = (*tf.nest.flatten(source.element_spec), *outputs)
    return holds_datasets(source) or any(getattr(one, "dtype", None) == tf.string for one in parts)


def _common_data_error(cause: str) -> UnsupportedError:
    return UnsupportedError(
        f"With {cause}, each rank trains on its whole dataset, but all ranks have the same "
        "dataset, so each sample would count several times. Remove that setting, or give each rank "
        "its own samples, as with `.shard(strategy.size, strategy.rank)`. If this is intended, "
        'pass check_input="off".'
    )


def _check_same_files(dataset: tf.data.Dataset, group: ProcessGroup) -> None:
    """Raises unless all ranks list the same files.

    This is a collective: every rank must call it.
    """
    checksum = zlib.crc32(json.dumps(facts_of(dataset).get("files")).encode())
    distinct = len(set(group.all_gather_stacked(np.array(checksum)).tolist()))
    if distinct > 1:
        raise UnsupportedError(
            "With the policy FILE, all ranks must list the same files in the same order, since "
            "each reads some of them: sorted(os.listdir(...)), list_files(..., shuffle=False).",
            different_file_lists=distinct,
        )


def _check_file_sharding(chain: list[tf.data.Dataset], count: int) -> None:
    """Raises unless the files of a pipeline can be sharded over `count` ranks."""
    reads_files = any(
        hasattr(source, "_filenames") or any(op.type in _READERS for op in operations(source))
        for source in chain
    )
    # The source of the pipeline is the list of file names.
    files = None
    if reads_files and chain[-1].element_spec == tf.TensorSpec([], tf.string):
        files = int(chain[-1].cardinality())
    if files is None or files < count:
        raise UnsupportedError(
            "The policy FILE needs at least one file per rank, read by TFRecordDataset, "
            "TextLineDataset or FixedLengthRecordDataset. With AUTO, each rank decodes only its "
            "own samples.",
            files=files,
            ranks=count,
        )
    batches = next((source for source in chain if hasattr(source, "_batch_size")), None)
    if bool(getattr(batches, "_drop_remainder", False)):
        raise UnsupportedError(
            "With the policy FILE, each rank would drop up to a global batch. Remove "
            "`drop_remainder` from `batch`: ranks may have different numbers of samples.",
            drop_remainder=True,
        )


def _shard_files(dataset: tf.data.Dataset, world: World, readers: Sequence[int]) -> tf.data.Dataset:
    """Returns a dataset of this rank's share of the files, batched by its part of the batch size.

    If `readers` is not empty, the files are divided among those ranks only. Every other rank gets
    an empty dataset.
    """
    chain = sources(dataset)
    count = len(readers) or world.size
    _check_file_sharding(chain, count)
    if readers and world.rank not in readers:
        return dataset.take(0)
    index = readers.index(world.rank) if readers else world.rank
    shards = ([index], count) if readers else (world.parts, world.num_replicas)
    rank_dataset = distribute._AutoShardDataset(
        with_own_caches(dataset, f".shard{index}of{count}"), count, index
    )
    size = static_batch_size(dataset)
    if size is None:
        return rank_dataset
    return rank_dataset.rebatch(max(local_batch_size(size, *shards), 1))
