"""All-reduces sparse gradients by gathering their slices, several tables in each message."""

from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist.comm.executor import Executor
from tfdist.comm.fused_gather import FusedGather
from tfdist.comm.slices import SliceMerger
from tfdist.comm.tensors import Copies
from tfdist.plans.buckets import plan_buckets
from tfdist.xla.scopes import is_compiled

_ASSUMED_SLICES = 4096
"""The slices per table that a bucket is planned for. Their true number differs between ranks."""
Finish = Callable[[], list[tf.IndexedSlices]]


def begin_sparse(
    values: Sequence[Copies], executor: Executor, *, has_peers: bool, merges: bool
) -> Finish:
    """Starts the all-reduce; the function that is returned finishes it.

    This is a collective: every rank must call it.
    """
    mergers = [SliceMerger(copies, by_index=merges) for copies in values]
    buckets = _plan(mergers, executor._fusion_bytes)

    def begin() -> list[Finish]:
        return [
            _begin_bucket([mergers[index] for index in bucket], executor, has_peers=has_peers)
            for bucket in buckets
        ]

    # The indices decide on all shapes, so the host exchanges them during a device's backward pass.
    begun = begin() if executor.local.first else None

    def finish() -> list[tf.IndexedSlices]:
        # On a CPU nothing would overlap with the indices, so they get no segment of their own.
        rows = [copy.values for copies in values for copy in copies]
        waits = [tf.group(rows)] if rows and not begun and is_compiled() else []
        with tf.control_dependencies(waits):
            pending = begun or begin()
        totals: dict[int, tf.IndexedSlices] = {}
        for bucket, finish_bucket in zip(buckets, pending, strict=True):
            totals.update(zip(bucket, finish_bucket(), strict=True))
        return [totals[index] for index in range(len(values))]

    return finish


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


def _begin_bucket(mergers: Sequence[SliceMerger], executor: Executor, *, has_peers: bool) -> Finish:
    """Exchanges and merges the indices, and returns a function that does so for the rows."""
    device = executor.local.first or mergers[0].copies[0].device
    with tf.device("CPU:0" if executor.local.first else device):
        own = [merger.merge(merger.keys()) for merger in mergers]
        merged = own
        if has_peers:
            gather = FusedGather([keys for keys, _ in own], executor.all_gather)
            merged = list(map(SliceMerger.merge, mergers, gather.keys))
        indices = [merger.indices(keys) for merger, (keys, _) in zip(mergers, merged, strict=True)]

    def finish() -> list[tf.IndexedSlices]:
        with tf.device(device):
            rows = [
                add_rows(executor.local.concatenate([copy.values for copy in merger.copies]))
                for merger, (_, add_rows) in zip(mergers, own, strict=True)
            ]
            if has_peers:
                gathered = zip(merged, gather.rows(rows), strict=True)
                rows = [add_rows(part) for (_, add_rows), part in gathered]
        dense_shapes = [merger.copies[0].dense_shape for merger in mergers]
        return list(map(tf.IndexedSlices, rows, indices, dense_shapes))

    return finish
