"""All-reduces sparse gradients by gathering their slices."""

from collections.abc import Callable

import tensorflow as tf

from tfdist.comm.backends.device.sparse import begin_sparse_all_reduce
from tfdist.comm.executor import Executor
from tfdist.comm.slices import SliceMerger
from tfdist.comm.tensors import Copies


def begin_sparse(
    copies: Copies, executor: Executor, has_peers: bool, merges: bool
) -> Callable[[], tf.IndexedSlices]:
    """Starts the all-reduce; the function that is returned finishes it."""
    if not executor.local.first:
        return lambda: _on_host(copies, executor, has_peers, merges)
    gather = executor.all_gather if has_peers else None
    return begin_sparse_all_reduce(copies, executor.local, gather, merges=merges)


def _on_host(copies: Copies, executor: Executor, has_peers: bool, merges: bool) -> tf.IndexedSlices:
    merger = SliceMerger(copies, by_index=merges)
    with tf.device(copies[0].device):
        keys, add_rows = merger.merge(merger.keys())
        if len(copies) > 1:
            rows = executor.local.concatenate([copy.values for copy in copies])
        else:
            rows = copies[0].values
        rows = add_rows(rows)
    if has_peers:
        rows = executor.all_gather(rows)
        keys, add_rows = merger.merge(executor.all_gather(keys))
        rows = add_rows(rows)
    return tf.IndexedSlices(rows, merger.indices(keys), copies[0].dense_shape)
