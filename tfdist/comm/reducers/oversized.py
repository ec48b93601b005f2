"""Cuts tensors that are too large for one message."""

from collections.abc import Callable

import numpy as np
import tensorflow as tf

from tfdist.comm.tensors import Copies
from tfdist.plans.buckets import message_spans


def reduce_in_parts(
    values: list[Copies], reduce: Callable[[list[Copies]], list[tf.Tensor]]
) -> list[tf.Tensor]:
    """Calls `reduce` once, with oversized values cut along an axis, and joins their results."""
    cuts = [_plan_cut(copies[0]) for copies in values]
    parts = []
    for copies, (axis, spans) in zip(values, cuts, strict=True):
        if len(spans) <= 1:
            parts.append(copies)
            continue
        for span in spans:
            parts.append([slice_along(copy, axis, span) for copy in copies])

    results = iter(reduce(parts))
    totals = []
    for axis, spans in cuts:
        if len(spans) <= 1:
            totals.append(next(results))
            continue
        sums = [next(results) for _ in spans]
        with tf.device(sums[0].device):
            totals.append(tf.concat(sums, axis))
    return totals


def slice_along(tensor: tf.Tensor, axis: int, span: range) -> tf.Tensor:
    """Slices one axis of a tensor with a static shape, on its device."""
    if len(span) == tensor.shape[axis]:
        return tensor
    # TensorFlow keeps only int32 constants on the host, where a GPU's kernel needs them.
    dtype = np.int32 if max(tensor.shape) < 2**31 else np.int64
    begin = np.zeros(tensor.shape.rank, dtype)
    begin[axis] = span.start
    size = np.array(tensor.shape.as_list(), dtype)
    size[axis] = len(span)
    with tf.device(tensor.device):
        return tf.slice(tensor, begin, size)


def _plan_cut(tensor: tf.Tensor) -> tuple[int, list[range]]:
    """Returns a tensor's longest axis, and the ranges into which to cut that axis.

    There are no ranges for a scalar, an empty tensor, or an unknown shape.
    """
    elements = tensor.shape.num_elements()
    if not elements or not tensor.shape.rank:
        return 0, []
    shape = tensor.shape.as_list()
    length = max(shape)
    # Halves are sent as float32.
    item_bytes = elements // length * max(tensor.dtype.size, 4)
    return shape.index(length), message_spans(length, item_bytes)
