"""Gives variables the values of rank 0, bit for bit, and sends only those that differ."""

import math
from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tfdist._compat.variables import copies, first_copy
from tfdist.comm.process_group import ProcessGroup
from tfdist.state.checksums import checksums_by_copy
from tfdist.state.chunks import (
    chunks_of,
    Index,
    read_chunk,
    slice_of,
    SLICEABLE,
    view_of,
    write_chunk,
)

_MIN_DEVICE_BYTES = 2**15  # A smaller variable is not worth the latency of an eager all-reduce.


def broadcast_variables(
    variables: Sequence[tf.Variable], group: ProcessGroup, *, on_devices: bool
) -> None:
    """Gives all copies on all ranks the values of rank 0's first one.

    With `on_devices`, it uses the job's device collectives, if there are any. They avoid host
    memory, but send as much as two all-reduces of the variables.

    This is a collective: every rank must call it.
    """
    if not variables:
        return
    local = checksums_by_copy(variables)
    summary = np.array([(own[0], len(set(own)) > 1) for own in local], np.int64)
    by_rank = group.all_gather_stacked(summary, "find the variables that differ from rank 0's")
    wanted = by_rank[0, :, 0]
    differs = (by_rank[:, :, 0] != wanted).any(0) | by_rank[:, :, 1].any(0)
    for index in np.flatnonzero(differs).tolist():
        pairs = zip(copies(variables[index]), local[index], strict=True)
        # The others are not written, so that new optimizer state keeps sharing its zeros.
        targets = [copy for copy, checksum in pairs if checksum != wanted[index]]
        _send(first_copy(variables[index]), targets, group, on_devices=on_devices)


def _send(
    source: tf.Variable, targets: Sequence[tf.Variable], group: ProcessGroup, *, on_devices: bool
) -> None:
    is_large = (source.shape.num_elements() or 0) * source.dtype.size >= _MIN_DEVICE_BYTES
    uses_devices = (
        on_devices and group.has_device_subgroups and is_large and source.dtype in SLICEABLE
    )
    for index in chunks_of(source):
        if uses_devices:
            chunk = _between_devices(source, index, group)
        else:
            chunk = np.asarray(group.broadcast_array(read_chunk(view_of(source), index)))
        for target in targets:
            write_chunk(target, index, chunk)


def _between_devices(source: tf.Variable, index: Index, group: ProcessGroup) -> tf.Tensor:
    """Broadcasts a chunk by an all-reduce to which the other ranks add zeros.

    The chunk's bytes are read as 32-bit integers, and each is sent as a float64. Adding the values
    themselves would change -0.0 and NaNs. An integer dtype would not stay on the GPU, since
    TensorFlow splits an all-reduced buffer of integers on the host.
    """
    values = view_of(source)
    with tf.device(values.device):
        own = slice_of(values, index)
    size = own.shape.num_elements() * own.dtype.size
    with tf.device(group.device):
        if group.rank == 0:
            padded = _bytes_of(own)
            if size % 4:
                padded = tf.concat([padded, tf.zeros(-size % 4, tf.uint8)], 0)
            words = tf.cast(tf.bitcast(tf.reshape(padded, [-1, 4]), tf.uint32), tf.float64)
        else:
            words = tf.zeros(math.ceil(size / 4), tf.float64)
    (total,) = group.all_reduce([[words]])
    with tf.device(group.device):
        received = slice_of(_bytes_of(tf.cast(total, tf.uint32)), (slice(0, size),))
        elements = tf.bitcast(tf.reshape(received, [-1, own.dtype.size]), own.dtype)
        return tf.reshape(elements, own.shape.as_list())


def _bytes_of(tensor: tf.Tensor) -> tf.Tensor:
    return tf.reshape(tf.bitcast(tensor, tf.uint8), [-1])
