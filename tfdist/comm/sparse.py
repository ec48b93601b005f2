"""All-reduces sparse gradients by gathering their slices."""

from collections.abc import Callable

import tensorflow as tf

from tfdist.comm.backends.device.sparse import begin_sparse_all_reduce
from tfdist.comm.executor import Executor
from tfdist.comm.tensors import Copies, merge_duplicates


def begin_sparse(copies: Copies, executor: Executor, has_peers: bool, merges: bool) -> Callable[[], tf.IndexedSlices]:
    """Starts the all-reduce; the function that is returned finishes it."""
    if not executor.local.first:
        return lambda: _on_host(copies, executor, has_peers, merges)
    gather = executor.all_gather if has_peers else None
    return begin_sparse_all_reduce(copies, executor.local, gather, merges=merges)


def _on_host(copies: Copies, executor: Executor, has_peers: bool, merges: bool) -> tf.IndexedSlices:
    merge = merge_duplicates if merges else lambda slices: slices
    with tf.device(copies[0].device):
        local = copies[0]
        if len(copies) > 1:
            values = executor.local.concatenate([copy.values for copy in copies])
            local = tf.IndexedSlices(values, tf.concat([copy.indices for copy in copies], 0), local.dense_shape)
        local = merge(local)
    if not has_peers:
        return local
    values, indices = executor.all_gather(local.values), executor.all_gather(local.indices)
    return merge(tf.IndexedSlices(values, indices, local.dense_shape))
