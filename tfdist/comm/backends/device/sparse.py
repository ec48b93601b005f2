"""The all-reduce of a sparse gradient whose rows stay on the devices."""

from collections.abc import Callable

import tensorflow as tf

from tfdist.comm.gather import Gather
from tfdist.comm.local_devices import LocalDevices
from tfdist.comm.slices import SliceMerger
from tfdist.comm.tensors import Copies, with_lengths


def begin_sparse_all_reduce(
    copies: Copies, local: LocalDevices, gather: Gather | None, *, merges: bool
) -> Callable[[], tf.IndexedSlices]:
    """Exchanges and merges the indices, and returns a function that does so for the rows.

    This is a collective: every rank must call it. `gather` is None without peers.

    The indices decide on all shapes, which the host has to know. So it works on them itself, during
    the backward pass.
    """
    merger = SliceMerger(copies, by_index=merges)
    with tf.device("CPU:0"):
        keys, merge_own = merger.merge(merger.keys())
        if gather is not None:
            end = tf.constant([keys.dtype.min], keys.dtype)  # saves a message for the lengths
            received = gather(tf.concat([keys, end], 0))
            ends = tf.where(received == end)[:, 0]
            lengths = ends - tf.pad(ends[:-1] + 1, [[1, 0]])
            keys, merge_all = merger.merge(tf.gather(received, tf.where(received != end)[:, 0]))
        indices = merger.indices(keys)

    def finish() -> tf.IndexedSlices:
        with tf.device(local.first):
            rows = merge_own(local.concatenate([copy.values for copy in copies]))
            if gather is not None:
                rows = merge_all(gather(with_lengths(rows, lengths)))
        return tf.IndexedSlices(rows, indices, copies[0].dense_shape)

    return finish
