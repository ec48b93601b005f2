"""Finds out from the arguments of `fit` which of its batches may be short."""

from __future__ import annotations

import enum

import tensorflow as tf

from tfdist._compat.calls import Call, changes_batch_size
from tfdist.data.analysis.chain import kind_of, ramp_of
from tfdist.data.datasets.per_rank import has_per_rank_data
from tfdist.step.global_batch.batch_sizes import declared_sizes, nominal_size, trained_samples

_KEEP_ORDER = ("cache", "map", "options", "prefetch")
_KEEP_SIZES = (*_KEEP_ORDER, "repeat", "shuffle", "skip", "take")


class ShortBatches(enum.Enum):
    """The batches of an epoch that may be short."""

    NONE = enum.auto()
    LAST = enum.auto()
    ANY = enum.auto()


def short_batches(call: Call, limit: int) -> ShortBatches:
    """Returns which batches may have fewer than `limit` samples, although a full batch has not.

    All ranks get the same answer. It is `ANY` unless the arguments prove another.
    """
    data = call.arguments.get("x")
    is_dataset = isinstance(data, tf.data.Dataset)
    if changes_batch_size(call) or (is_dataset and ramp_of(data)):
        return ShortBatches.ANY
    declared = declared_sizes(call)
    if declared and None not in declared:
        return ShortBatches.NONE
    size = None if has_per_rank_data(call) else nominal_size(call)
    if size is None:
        return ShortBatches.ANY

    samples, keeps_order = _batched_samples(data) if is_dataset else (trained_samples(call), True)
    if samples is None or samples == tf.data.UNKNOWN_CARDINALITY:
        return ShortBatches.ANY
    if samples == tf.data.INFINITE_CARDINALITY or (samples % size or size) >= limit:
        return ShortBatches.NONE
    # With `steps_per_epoch`, a pass over the data may end within an epoch.
    is_last = keeps_order and not call.arguments.get("steps_per_epoch")
    return ShortBatches.LAST if is_last else ShortBatches.ANY


def _batched_samples(dataset: tf.data.Dataset) -> tuple[int | None, bool]:
    """Returns the cardinality of what a dataset batches, and whether the batches stay in order.

    The cardinality is None if a transformation after the batching may change the sizes.
    """
    keeps_order = True
    while (kind := kind_of(dataset)) in _KEEP_SIZES:
        keeps_order &= kind in _KEEP_ORDER
        (dataset,) = dataset._inputs()
    if kind not in ("batch", "padded_batch"):
        return None, False
    with tf.init_scope():
        return int(dataset._inputs()[0].cardinality()), keeps_order
