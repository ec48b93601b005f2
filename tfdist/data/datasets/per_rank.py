"""Data that each rank has for itself, or has read its own rows of."""

from __future__ import annotations

import functools
import json
import logging
import zlib
from typing import Any

import numpy as np
import tensorflow as tf
from tensorflow.python.data.experimental.ops import distribute

from tfdist.cluster.world import World
from tfdist.comm.process_group import ProcessGroup
from tfdist.data.batches import rank_rows, take_shard
from tfdist.data.datasets.chain import facts_of, operations, sources, static_batch_size
from tfdist.data.datasets.fast_map import scan_plainly
from tfdist.data.datasets.iterator import Elements
from tfdist.data.datasets.sharded_map import go_on
from tfdist.data.partial_reads import MARK, PARTIAL

_log = logging.getLogger(__name__)
_POLICY = tf.data.experimental.AutoShardPolicy
_READERS = ("TFRecordDataset", "TFRecordDatasetV2", "TextLineDataset", "FixedLengthRecordDataset", "FixedLengthRecordDatasetV2")


class PerRankInput:
    """What the replicas of a rank read of a dataset that is this rank's own; the counterpart of `GlobalInput`.

    In each step, a replica takes one element. Ranks whose data has ended take part without rows until that of all has.
    """

    elements: Elements = "own batches"
    is_per_rank = True

    def __init__(self, dataset: tf.data.Dataset, group: ProcessGroup) -> None:
        self.dataset, self._group, self._num_local = dataset, group, group.world.num_local

    def skip(self, steps: int) -> PerRankInput:
        return PerRankInput(self.dataset.skip(steps * self._num_local), self._group)

    @functools.cached_property
    def num_batches(self) -> Any:
        """The steps of the rank that has most, as `tf.data` says it."""
        of_all = self._group.all_gather_stacked(np.array(self.dataset.cardinality(), np.int64))
        return tf.constant(of_all.min() if of_all.min() < 0 else -(-of_all.max() // self._num_local), tf.int64)

    def batch_like(self, *, may_read: bool) -> Any:
        return self.dataset.element_spec


class PreshardedInput:
    """What the replicas of a rank read of a dataset that has their parts; the counterpart of `GlobalInput`."""

    elements: Elements = "marked parts"

    def __init__(self, dataset: tf.data.Dataset, check: str) -> None:
        self.whole, self._check = dataset, check

        def read(before: Any, element: Any) -> Any:
            found = _as_read(element)
            return go_on(before, found[MARK][0], found[PARTIAL], check)

        self.dataset = scan_plainly(dataset, tf.constant(0, tf.int64), read, "own parts", check)

    def skip(self, steps: int) -> PreshardedInput:
        return PreshardedInput(self.whole.skip(steps), self._check)

    @property
    def num_batches(self) -> Any:
        return self.whole.cardinality()

    def batch_like(self, *, may_read: bool) -> Any:
        return _as_read(self.whole.element_spec)[PARTIAL][0]


def is_presharded(dataset: tf.data.Dataset) -> bool:
    """Whether the elements are those of `OwnRows`."""
    spec = _as_read(dataset.element_spec)
    return isinstance(spec, dict) and MARK in spec


def _as_read(element: Any) -> Any:
    """Without the tuple that Keras 2 puts around it."""
    return element[0] if isinstance(element, tuple) and len(element) == 1 else element


def is_per_rank(dataset: Any) -> bool:
    """Whether ranks have, or read, other rows of a dataset by the policy that its options ask for, or by a function."""
    if not isinstance(dataset, tf.data.Dataset):
        return getattr(dataset, "is_per_rank", False)
    return dataset.options().experimental_distribute.auto_shard_policy in (_POLICY.FILE, _POLICY.OFF)


def warn_of_same_data(dataset: Any, group: ProcessGroup, *, shares_files: bool = False, reason: str = "the policy OFF") -> None:
    """Compares, by what can be seen of it, whether ranks have the same data, as they must to share files, and else must not."""
    facts = facts_of(dataset)
    names = ("files",) if shares_files else tuple(facts)
    of_all = group.all_gather_stacked(np.array(zlib.crc32(json.dumps([facts.get(name) for name in names]).encode())))
    is_same = len(set(of_all.tolist())) == 1
    if shares_files and not is_same:
        raise ValueError(
            "By the policy FILE, each rank reads some of the files, so all must list the same ones in the same order: "
            "sorted(os.listdir(...)), list_files(..., shuffle=False). Received: other files on some ranks."
        )
    if not shares_files and is_same and not facts["Python"] and group.rank == 0:
        _log.warning(
            "By %s, each rank trains on all that it is given, and all ranks seem to be given the same rows. Give each its own, as "
            "by `.shard(strategy.size, strategy.rank)`.",
            reason,
        )


def own_rows(dataset: tf.data.Dataset, num_local: int) -> tf.data.Dataset:
    """Each batch in as many parts as the rank has replicas, one after the other."""
    if num_local == 1:
        return dataset
    is_tuple = type(dataset.element_spec) is tuple

    @tf.autograph.experimental.do_not_convert
    def parts(*batch: Any) -> Any:
        whole = batch if is_tuple else batch[0]
        each = [tf.data.Dataset.from_tensors(take_shard(whole, local, num_local)) for local in range(num_local)]
        return functools.reduce(tf.data.Dataset.concatenate, each)

    return dataset.flat_map(parts)


def own_files(dataset: tf.data.Dataset, world: World) -> tf.data.Dataset:
    """The batches of a rank that reads some of the files, each with as many rows as the rank's part of a global batch."""
    chain = sources(dataset)
    reads = any(hasattr(each, "_filenames") or any(op.type in _READERS for op in operations(each)) for each in chain)
    # Below all else are the names that a reader of files is given.
    files = int(chain[-1].cardinality()) if reads and chain[-1].element_spec == tf.TensorSpec([], tf.string) else None
    if files is None or files < world.size:
        raise ValueError(
            "By the policy FILE, each rank reads files of its own: there must be as many as there are ranks, read by "
            "TFRecordDataset, TextLineDataset or FixedLengthRecordDataset. By AUTO, each rank decodes its own rows. "
            f"Received: {'no such files' if files is None else f'{files} files'}, {world.size} ranks."
        )
    batches = next((each for each in chain if hasattr(each, "_batch_size")), None)
    if bool(getattr(batches, "_drop_remainder", False)):
        raise ValueError(
            "By the policy FILE, what remains of each rank's rows would be dropped, up to a global batch of each: leave out "
            "`drop_remainder`; ranks may have different numbers of rows. Received: batch(..., drop_remainder=True)."
        )
    own = distribute._AutoShardDataset(dataset, world.size, world.rank)
    size = static_batch_size(dataset)
    return own if size is None else own.rebatch(max(rank_rows(size, world.parts, world.num_replicas), 1))
