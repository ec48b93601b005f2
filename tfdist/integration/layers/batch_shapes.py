"""Patches of operations whose output is as wide as the longest sample of a batch.

`TextVectorization` uses one of them.
"""

import functools
import threading
from collections.abc import Sequence

import tensorflow as tf

from tfdist._compat.patches import Patch, patch
from tfdist.step.replicas import current_step, in_replica, step_context


class _ReplicaState(threading.local):
    """The state of one replica, whose thread lives for one step."""

    has_ragged: bool = False


_thread = _ReplicaState()


@patch(
    "These ops pad to the longest sample of the shard, where one process pads to that of the "
    "global batch.",
    targets={"tf.RaggedTensor": ["to_tensor", "to_sparse", "row_lengths"], "tf": ["sequence_mask"]},
)
def patch_batch_shapes(patch: Patch) -> None:
    """Pads to the longest sample of all replicas, inside Keras's steps."""
    to_tensor = tf.RaggedTensor.to_tensor
    to_sparse = tf.RaggedTensor.to_sparse
    sequence_mask = tf.sequence_mask
    row_lengths = tf.RaggedTensor.row_lengths

    @functools.wraps(to_tensor)
    def to_global_tensor(
        self: tf.RaggedTensor,
        default_value: object = None,
        name: str | None = None,
        shape: Sequence[int | None] | None = None,
    ) -> tf.Tensor:
        dense = to_tensor(self, default_value, name, shape)
        rank = self.shape.rank
        if not _is_in_step() or rank is None:
            return dense

        if tf.is_tensor(shape):
            requested = tf.get_static_value(shape)
        elif shape is None:
            requested = [None] * rank
        else:
            requested = list(shape)
        is_open = [
            requested is not None
            and axis > 0
            and self.shape[axis] is None
            and _is_open(requested[axis])
            for axis in range(rank)
        ]
        if any(is_open) and _can_communicate():
            _thread.has_ragged = True
            local = tf.shape(dense, tf.int64)
            static = dense.shape
            dense = to_tensor(self, default_value, name, tf.where(is_open, _largest(local), local))
            dense.set_shape(
                [
                    None if is_free else length
                    for is_free, length in zip(is_open, static, strict=True)
                ]
            )
        return dense

    @functools.wraps(to_sparse)
    def to_global_sparse(self: tf.RaggedTensor, name: str | None = None) -> tf.SparseTensor:
        sparse = to_sparse(self, name)
        if not _is_in_step() or not _can_communicate():
            return sparse
        shape = tf.concat([sparse.dense_shape[:1], _largest(sparse.dense_shape)[1:]], 0)
        return tf.SparseTensor(sparse.indices, sparse.values, shape)

    @functools.wraps(row_lengths)
    def noting_row_lengths(self: tf.RaggedTensor, *args: object, **kwargs: object) -> tf.Tensor:
        _thread.has_ragged = True
        return row_lengths(self, *args, **kwargs)

    @functools.wraps(sequence_mask)
    def global_sequence_mask(
        lengths: tf.Tensor, maxlen: tf.Tensor | None = None, *args: object, **kwargs: object
    ) -> tf.Tensor:
        # The mask of a ragged tensor must match its padded width; any other mask matches a width
        # that the step chose.
        is_of_ragged = _thread.has_ragged and maxlen is None and isinstance(lengths, tf.Tensor)
        if is_of_ragged and _is_in_step() and _can_communicate():
            maxlen = _largest(tf.reduce_max(tf.cast(lengths, tf.int64))[None])[0]
        return sequence_mask(lengths, maxlen, *args, **kwargs)

    patch.set(tf.RaggedTensor, "to_tensor", to_global_tensor)
    patch.set(tf.RaggedTensor, "to_sparse", to_global_sparse)
    patch.set(tf.RaggedTensor, "row_lengths", noting_row_lengths)
    patch.set(tf, "sequence_mask", global_sequence_mask)


def _is_in_step() -> bool:
    step = step_context().step if in_replica() else None
    return step is not None and step.is_keras_step and not step.is_whole_batch


def _can_communicate() -> bool:
    """Returns whether a collective can run here, because all replicas reach this point.

    They may not inside a branch, a loop or a nested `tf.function`.
    """
    if current_step().graph is tf.compat.v1.get_default_graph():
        return True
    step_context().refuse_unless_for_replicas(
        "it pads samples to the longest inside a branch, loop or nested tf.function"
    )
    return False


def _is_open(length: object) -> bool:
    return length is None or (not tf.is_tensor(length) and length == -1)


def _largest(lengths: tf.Tensor) -> tf.Tensor:
    """Returns the elementwise maximum of a vector over all replicas, and at least 0.

    This is a collective: every replica must call it.
    """

    def merged(strategy: tf.distribute.Strategy, value: tf.Tensor) -> tf.Tensor:
        copies = strategy.experimental_local_results(value)
        return tf.reduce_max(strategy.extended.group.all_gather_samples(copies), 0)

    largest = tf.distribute.get_replica_context().merge_call(merged, args=(lengths[None],))
    largest = tf.maximum(largest, 0)
    largest.set_shape(lengths.shape)
    return largest
