"""What `reduce` adds to TensorFlow's: minima, maxima, and values of Python and NumPy.

TensorFlow takes a Python number for a constant that all replicas share. Here each rank contributes
its own number.
"""

from collections.abc import Sequence
from typing import cast

import numpy as np
import tensorflow as tf

from tfdist.comm.process_group import ProcessGroup
from tfdist.errors import RankMismatchError
from tfdist.strategy.object_collectives import ObjectCollectives

EXTREMA = {"MIN": tf.reduce_min, "MAX": tf.reduce_max}
# Larger arrays are all-reduced as tensors, which does not hold every rank's copy in memory.
_MAX_GATHERED_BYTES = 2**16


def is_host_number(value: object) -> bool:
    """Returns whether a value is a Python number, or a numeric scalar or array of NumPy."""
    if isinstance(value, np.ndarray | np.generic):
        return value.dtype.kind in "iuf"
    return isinstance(value, int | float)


def is_large(value: object) -> bool:
    """Returns whether a NumPy value is better all-reduced than gathered."""
    return np.asarray(value).nbytes > _MAX_GATHERED_BYTES


def reduce_host_number(
    operation: str, value: object, axis: int | None, collectives: ObjectCollectives
) -> object:
    """Returns the "SUM" or "MEAN" of one Python or NumPy value for each rank.

    This is a collective: every rank must call it.
    """
    local = np.asarray(value)
    count = 1
    if axis is not None:
        count = local.shape[axis]
        local = np.asarray(local.sum(axis, dtype=_accumulator(local.dtype)))
    stacked, counts = _gather_arrays(operation, local, count, collectives)

    result = stacked.sum(0, dtype=_accumulator(stacked.dtype))
    if operation == "MEAN":
        result = result / sum(counts)
        # TensorFlow's mean of these is not a tensor, and scripts rely on that.
        if isinstance(value, int | float):
            return float(result)
        if len(counts) == 1 and axis is None:
            return value
    if np.asarray(value).dtype == np.float16:
        result = result.astype(np.float16)
    return tf.convert_to_tensor(result)


def _accumulator(dtype: np.dtype[np.generic]) -> np.dtype[np.generic]:
    """Returns a dtype of at least 32 bits, since sums overflow narrower ones."""
    return np.promote_types(dtype, np.float32 if dtype.kind == "f" else np.int32)


def reduce_extremum(
    operation: str,
    copies: Sequence[object],
    axis: int | None,
    group: ProcessGroup,
    collectives: ObjectCollectives,
) -> tf.Tensor:
    """Returns the "MIN" or "MAX" over all replicas, given the values of this rank's replicas.

    This is a collective: every rank must call it.
    """
    extremum = EXTREMA[operation]
    tensors = []
    for copy in copies:
        if isinstance(copy, int | float):
            # TensorFlow would round a Python number to 32 bits.
            dtype = np.float64 if isinstance(copy, float) else np.int64
            tensor = tf.constant(np.array(copy, dtype))
        else:
            tensor = tf.convert_to_tensor(copy)
        if axis is not None:
            tensor = extremum(tensor, axis)
        tensors.append(tensor)
    local = extremum(tf.stack(tensors), 0)

    if not tf.executing_eagerly():
        return extremum(group.all_gather(local[None]), 0)
    stacked, _ = _gather_arrays(operation, np.asarray(local), 1, collectives)
    return extremum(stacked, 0)


def _gather_arrays(
    operation: str, array: np.ndarray, count: int, collectives: ObjectCollectives
) -> tuple[np.ndarray, list[int]]:
    """Stacks the ranks' arrays in a common dtype, and returns them with their counts."""
    gathered = collectives.all_gather((array, count), f"reduce({operation!r})")
    pairs = cast(list[tuple[np.ndarray, int]], gathered)
    shapes = [array.shape for array, _ in pairs]
    if len(set(shapes)) > 1:
        raise RankMismatchError("All ranks must reduce values of the same shape.", shapes=shapes)
    return np.stack([array for array, _ in pairs]), [count for _, count in pairs]
