"""All-reduces sparse gradients by gathering their slices, several tables in each message."""

import functools
from collections.abc import Callable, Sequence
from typing import TypeVar

import tensorflow as tf

from tfdist.comm.backends.device.sparse import (
    begin_sparse_all_reduce,
    can_send_indices_with_rows,
    gather_lengths,
    gather_with_indices,
)
from tfdist.comm.executor import Executor
from tfdist.comm.fused_gather import FusedGather
from tfdist.comm.slices import SliceMerger
from tfdist.comm.tensors import Copies
from tfdist.plans.buckets import plan_buckets
from tfdist.xla.scopes import after_last_cut, is_compiled, Outside, outside_xla

_Result = TypeVar("_Result")
_ASSUMED_SLICES = 4096
"""The slices per table that a bucket is planned for. Their true number differs between ranks."""


def begin_sparse(
    values: Sequence[Copies],
    executor: Executor,
    *,
    has_peers: bool,
    merges: bool,
    has_global_batch: bool,
) -> Callable[[], list[tf.IndexedSlices]]:
    """Starts the all-reduce of sparse gradients, and returns a function that finishes it.

    Call that function after the all-reduce of the dense values.

    This is a collective: every rank must call it. See `ProcessGroup.all_reduce` for the flags.
    """
    if executor.local.first:
        pending = _begin_on_devices(
            values, executor, has_peers=has_peers, merges=merges, has_global_batch=has_global_batch
        )
        return lambda: [finish() for finish in pending]

    # Shapes that depend on values, as those of merged slices do, stay out of XLA in either case.
    reason = Outside.HOST if has_global_batch else Outside.DYNAMIC
    with outside_xla(reason):
        mergers = [SliceMerger(copies, by_index=merges) for copies in values]
    return _after_backward_pass(lambda: _on_host(mergers, executor, has_peers), reason)


def _begin_on_devices(
    values: Sequence[Copies],
    executor: Executor,
    *,
    has_peers: bool,
    merges: bool,
    has_global_batch: bool,
) -> list[Callable[[], tf.IndexedSlices]]:
    with_indices = {
        index: copies
        for index, copies in enumerate(values)
        if can_send_indices_with_rows(copies, merges=merges)
    }
    lengths = {}
    if with_indices and has_peers and executor.gathers_equal_lengths:
        gathered = gather_lengths(list(with_indices.values()), executor)
        lengths = dict(zip(with_indices, gathered, strict=True))

    def begin(index: int, copies: Copies) -> Callable[[], tf.IndexedSlices]:
        if index in with_indices:
            reason = Outside.HOST if has_global_batch else Outside.DYNAMIC
            return functools.partial(
                gather_with_indices, copies, lengths.get(index), executor, reason
            )
        with outside_xla(Outside.DYNAMIC):
            finish = begin_sparse_all_reduce(copies, executor, has_peers=has_peers, merges=merges)
        return _after_backward_pass(finish, Outside.DYNAMIC)

    return [begin(index, copies) for index, copies in enumerate(values)]


def _after_backward_pass(finish: Callable[[], _Result], reason: Outside) -> Callable[[], _Result]:
    def finish_outside() -> _Result:
        # The rows need the whole backward pass. Sent as early as possible, they would pull it into
        # the first segment, ahead of the first bucket.
        with outside_xla(reason), tf.control_dependencies(after_last_cut()):
            return finish()

    return finish_outside


def _on_host(
    mergers: Sequence[SliceMerger], executor: Executor, has_peers: bool
) -> list[tf.IndexedSlices]:
    totals: dict[int, tf.IndexedSlices] = {}
    for bucket in _plan(mergers, executor.fusion_bytes):
        reduced = _reduce_bucket([mergers[index] for index in bucket], executor, has_peers)
        totals.update(zip(bucket, reduced, strict=True))
    return [totals[index] for index in range(len(mergers))]


def _plan(mergers: Sequence[SliceMerger], fusion_bytes: int) -> list[list[int]]:
    """Groups the gradients whose rows have one shape and dtype."""
    sizes_bytes = []
    kinds = []
    for index, merger in enumerate(mergers):
        gradient = merger.copies[0]
        # A step's barrier compares the dense shape; what is known of the values' differs by rank.
        row = gradient.shape[1:]
        sizes_bytes.append(_ASSUMED_SLICES * (row.num_elements() or 0) * gradient.dtype.size)
        if row.is_fully_defined():
            # The number of merged slices varies, which would keep their whole bucket out of XLA.
            kinds.append(f"{row} {gradient.dtype.name} {merger.merges}")
        else:
            kinds.append(str(index))
    return plan_buckets(sizes_bytes, kinds, fusion_bytes)


def _reduce_bucket(
    mergers: Sequence[SliceMerger], executor: Executor, has_peers: bool
) -> list[tf.IndexedSlices]:
    keys = []
    rows = []
    for merger in mergers:
        values = [copy.values for copy in merger.copies]
        # Indices are ready before the rows, and would get a compiled segment of their own.
        with tf.device(values[0].device), tf.control_dependencies(values if is_compiled() else []):
            own_keys, add_rows = merger.merge(merger.keys())
            keys.append(own_keys)
            rows.append(add_rows(executor.local.concatenate(values)))
    if has_peers:
        gather = FusedGather(keys, executor.all_gather)
        for index, gathered in enumerate(gather.rows(rows)):
            keys[index], add_rows = mergers[index].merge(gather.keys[index])
            rows[index] = add_rows(gathered)
    return [
        tf.IndexedSlices(rows[index], merger.indices(keys[index]), merger.copies[0].dense_shape)
        for index, merger in enumerate(mergers)
    ]
