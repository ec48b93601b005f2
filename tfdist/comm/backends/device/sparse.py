"""The all-reduce of a sparse gradient whose rows stay on the devices."""

from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist.comm.backends.device.backend import padded_length
from tfdist.comm.executor import Executor
from tfdist.comm.slices import lookups_of, Sharing, SliceMerger
from tfdist.comm.tensors import Copies, shape_on_host, with_lengths
from tfdist.xla.scopes import after_last_cut, is_compiled_for_gpus, Outside, outside_xla

_MAX_EXACT_INDEX = 2**24  # in float32


def can_send_indices_with_rows(copies: Copies, *, merges: bool) -> bool:
    """Returns whether `gather_with_indices` can send a gradient; all ranks get the same answer.

    That function only concatenates slices. It does not suit slices that must be added to each
    other, since the host decides which ones to add.
    """
    gradient = copies[0]
    lookups = [lookup for copy in copies for lookup in lookups_of(copy)]
    return (
        is_compiled_for_gpus()
        and not merges
        and all(lookup.sharing is Sharing.PER_SAMPLE for lookup in lookups)
        and gradient.dtype in (tf.float32, tf.float64)
        and gradient.shape.is_fully_defined()
        and gradient.shape.rank == 2
        and gradient.shape[0] < _MAX_EXACT_INDEX
    )


def gather_lengths(gradients: Sequence[Copies], executor: Executor) -> list[tf.Tensor]:
    """Returns for each gradient the number of slices on every rank.

    The forward pass already knows these numbers, so one early message saves a message for each
    gradient after the backward pass. This is a collective: every rank must call it.
    """
    with outside_xla(), tf.device("CPU:0"):
        own = [sum(shape_on_host(copy.indices)[0] for copy in copies) for copies in gradients]
        by_rank = executor.all_gather_on_host(tf.stack(own))
        return tf.unstack(tf.reshape(by_rank, [-1, len(own)]), axis=1)


def gather_with_indices(
    copies: Copies, lengths: tf.Tensor | None, executor: Executor, reason: Outside
) -> tf.IndexedSlices:
    """Concatenates the slices of all replicas, in one message whose last column is the indices.

    So no index is copied to or from the host. `lengths` is from `gather_lengths`, if the backend
    needs them. This is a collective: every rank must call it.
    """
    gradient = copies[0]
    width = gradient.shape[1]
    messages = []
    for copy in copies:
        with tf.device(copy.values.device):
            indices = tf.cast(copy.indices, copy.dtype)
            messages.append(tf.concat([copy.values, indices[:, None]], 1))
    with tf.device(executor.local.first):
        with outside_xla(reason), tf.control_dependencies(after_last_cut()):
            message = executor.local.concatenate(messages)
            gathered = executor.all_gather(
                message if lengths is None else with_lengths(message, lengths)
            )
        gathered.set_shape([None, width + 1])
        indices = tf.cast(gathered[:, width], gradient.indices.dtype)
        return tf.IndexedSlices(gathered[:, :width], indices, gradient.dense_shape)


def begin_sparse_all_reduce(
    copies: Copies, executor: Executor, *, has_peers: bool, merges: bool
) -> Callable[[], tf.IndexedSlices]:
    """Exchanges and merges a sparse gradient's indices, and returns a function for its rows.

    The function exchanges and merges the rows, and returns the combined gradient.

    This is a collective: every rank must call it.

    The indices determine all shapes, which the host has to know. So the host processes the indices
    itself, during the backward pass.
    """
    merger = SliceMerger(copies, by_index=merges)
    local = executor.local
    with tf.device("CPU:0"):
        keys, merge_own = merger.merge(merger.keys())
        own_keys = keys
        if has_peers:
            end = tf.constant([keys.dtype.min], keys.dtype)  # saves a message for the lengths
            received = executor.all_gather_on_host(tf.concat([keys, end], 0))
            ends = tf.where(received == end)[:, 0]
            lengths = ends - tf.pad(ends[:-1] + 1, [[1, 0]])
            keys, merge_all = merger.merge(tf.gather(received, tf.where(received != end)[:, 0]))
        indices = merger.indices(keys)

    def finish() -> tf.IndexedSlices:
        with tf.device(local.first):
            rows = merge_own(local.concatenate([copy.values for copy in copies]))
            if has_peers and merges:
                rows = _all_reduce_rows(rows, own_keys, keys, executor)
            elif has_peers:
                rows = merge_all(executor.all_gather(with_lengths(rows, lengths)))
        return tf.IndexedSlices(rows, indices, copies[0].dense_shape)

    return finish


def _all_reduce_rows(
    rows: tf.Tensor, own_keys: tf.Tensor, keys: tf.Tensor, executor: Executor
) -> tf.Tensor:
    """All-reduces a matrix that has one row for each key that occurs on any rank.

    Unlike the result of an all-gather, this matrix is limited by the size of the table, however
    many ranks there are.
    """
    with tf.device("CPU:0"):
        count = tf.size(keys)
        positions = tf.unique(tf.concat([keys, own_keys], 0)).idx[count:]
        # TensorFlow keeps a record of each shape that a collective has seen.
        length = tf.cast(padded_length(tf.cast(count, tf.int64)), tf.int32)
    total = executor.all_reduce_directly(tf.math.unsorted_segment_sum(rows, positions, length))
    return total[:count]
