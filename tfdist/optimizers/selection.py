"""Top-k selection by a sampled threshold, and the wire format of the selected elements."""

import itertools
import math

import numpy as np
import tensorflow as tf

from tfdist.comm.gather import Gather
from tfdist.comm.tensors import with_lengths
from tfdist.errors import UnsupportedError

_MIN_SELECTED_IN_SAMPLE = 40
_TOLERANCE = 1.3
_STEP_BETWEEN_SAMPLES = 7919  # a prime, so that every position is sampled in turn


def select(
    residual: tf.Tensor, density: tf.Tensor, sparsity: float, offset: tf.Tensor
) -> tf.Tensor:
    """Returns the indices of the elements of largest magnitude, by an approximate top-k.

    ```
    threshold = the magnitude that a fraction `density` of a sample reaches
    indices   = where |x| reaches the threshold;
                if these are more than 1.3 * density * n, the density * n largest of them
    ```

    x is `residual`, and n is its length. Zeros are never selected. A NaN always counts as reaching
    the threshold. `sparsity` is one minus the lowest density that will be requested, and sets the
    size of the sample. `offset` changes in every step, and moves the sample.

    Example:
        >>> residual = tf.constant([0.0, -3.0, 1.0, 2.0])
        >>> select(residual, tf.constant(0.5), 0.5, tf.constant(0)).numpy().tolist()
        [1, 3]
    """
    length = int(residual.shape[0])
    magnitude = tf.abs(residual)
    threshold = tf.maximum(
        _threshold(magnitude, density, sparsity, offset), np.finfo(np.float32).tiny
    )
    # "Not less than", since that holds for NaN.
    indices = tf.cast(tf.where(tf.logical_not(magnitude < threshold))[:, 0], tf.int32)
    wanted = tf.cast(tf.math.ceil(density * length), tf.int32)

    def largest() -> tf.Tensor:
        order = tf.math.top_k(tf.gather(magnitude, indices), wanted, sorted=False).indices
        return tf.gather(indices, order)

    too_many = tf.cast(tf.size(indices), tf.float32) > _TOLERANCE * tf.cast(wanted, tf.float32)
    return tf.cond(too_many, largest, lambda: indices)


def select_padded(
    residual: tf.Tensor, density: tf.Tensor, sparsity: float, offset: tf.Tensor
) -> tuple[tf.Tensor, tf.Tensor]:
    """Selects like `select`, with shapes that depend only on `density`.

    A GPU then need not report shapes to the host.

    Returns the int64 indices of the largest elements, as many as `select` could return at most, and
    a boolean mask that says which of these elements are selected.
    """
    length = int(residual.shape[0])
    count, stride = sample_of(length, sparsity)
    with tf.device("CPU:0"):
        wanted = tf.math.ceil(density * length)
        in_sample = tf.cast(tf.math.ceil(density * count), tf.int32)
        limit = tf.minimum(tf.cast(_TOLERANCE * wanted, tf.int32), length)
        positions = tf.cast(limit, tf.int64)
    magnitude = tf.where(
        tf.math.is_nan(residual), tf.constant(np.inf, residual.dtype), tf.abs(residual)
    )
    # TensorFlow computes with int32 on the host. The product wraps around as in `_threshold`.
    wrapped = (offset * _STEP_BETWEEN_SAMPLES + 2**31) % 2**32 - 2**31
    start = wrapped % (length - stride * (count - 1))
    sample = tf.gather(magnitude, start + stride * _range(count))
    threshold = tf.maximum(
        tf.reduce_min(tf.math.top_k(sample, in_sample, sorted=False).values),
        np.finfo(np.float32).tiny,
    )
    passed = tf.math.count_nonzero(magnitude >= threshold)
    is_selected = _range(positions) < tf.where(
        passed > positions, tf.cast(wanted, tf.int64), passed
    )
    return tf.cast(tf.math.top_k(magnitude, limit).indices, tf.int64), is_selected


def all_gather_padded(
    selected: list[tuple[tf.Tensor, tf.Tensor]], gather: Gather
) -> list[tuple[tf.Tensor, tf.Tensor]]:
    """All-gathers the indices and float32 values of each array, in one message.

    This is a collective: every rank must call it, with equally many elements.
    """
    indices, values = (tf.concat(list(parts), 0) for parts in zip(*selected, strict=True))
    width = values.dtype.size
    count = tf.size(values)
    rows = tf.concat(
        [tf.bitcast(values, tf.uint8), tf.bitcast(tf.cast(indices, tf.int32), tf.uint8)], 1
    )
    padded = count + count % 2  # to whole words
    received = gather(
        with_lengths(tf.concat([rows, tf.zeros([count % 2, width + 4], tf.uint8)], 0), padded)
    )
    received = tf.reshape(received, [-1, padded, width + 4])
    values = tf.cast(tf.bitcast(received[..., :width], values.dtype), tf.float32)
    indices = tf.cast(tf.bitcast(received[..., width:], tf.int32), tf.int64)
    bounds = itertools.pairwise(
        itertools.accumulate((tf.size(part) for _, part in selected), initial=0)
    )
    return [
        (tf.reshape(indices[:, start:end], [-1]), tf.reshape(values[:, start:end], [-1]))
        for start, end in bounds
    ]


def to_wire(values: tf.Tensor, dtype: tf.DType) -> tf.Tensor:
    """Casts to the wire dtype; finite values saturate, and infinities stay infinite.

    Example:
        >>> to_wire(tf.constant([1.0, 1e5, float("inf")]), tf.float16).numpy().tolist()
        [1.0, 65504.0, inf]
    """
    if dtype == values.dtype:
        return values
    return tf.cast(
        tf.where(tf.math.is_finite(values), tf.clip_by_value(values, dtype.min, dtype.max), values),
        dtype,
    )


def join(selected: list[tuple[tf.Tensor, tf.Tensor]], lengths: list[int]) -> tf.Tensor:
    """Packs the int32 indices and the values of several arrays into one message.

    Each element becomes a row of bytes, with the value first.
    """
    starts = _starts(lengths)
    values = tf.concat([values for _, values in selected], 0)
    indices = tf.concat(
        [indices + start for (indices, _), start in zip(selected, starts, strict=False)], 0
    )
    return tf.concat([tf.bitcast(values, tf.uint8), tf.bitcast(indices, tf.uint8)], 1)


def split(
    message: tf.Tensor, dtype: tf.DType, lengths: list[int]
) -> list[tuple[tf.Tensor, tf.Tensor]]:
    """Unpacks concatenated messages of `join` into each array's indices and float32 values."""
    values = tf.cast(tf.bitcast(message[:, : dtype.size], dtype), tf.float32)
    indices = tf.bitcast(message[:, dtype.size :], tf.int32)
    starts = _starts(lengths)
    array = tf.searchsorted(starts, indices, side="right") - 1
    parts = zip(
        tf.dynamic_partition(indices, array, len(lengths)),
        tf.dynamic_partition(values, array, len(lengths)),
        strict=True,
    )
    return [(part - start, value) for (part, value), start in zip(parts, starts, strict=False)]


def _range(limit: int | tf.Tensor) -> tf.Tensor:
    """Returns an int64 range; `tf.range` would cast its bounds on the GPU."""
    return tf.raw_ops.Range(start=tf.constant(0, tf.int64), limit=limit, delta=1)


def _starts(lengths: list[int]) -> np.ndarray:
    starts = np.cumsum([0, *lengths], dtype=np.int64)
    if starts[-1] > np.iinfo(np.int32).max:
        raise UnsupportedError(
            "Indices are int32, so at most 2^31 elements can be sent sparsely.",
            elements=int(starts[-1]),
        )
    return starts[:-1].astype(np.int32)


def _threshold(
    magnitude: tf.Tensor, density: tf.Tensor, sparsity: float, offset: tf.Tensor
) -> tf.Tensor:
    length = int(magnitude.shape[0])
    count, stride = sample_of(length, sparsity)
    reach = stride * (count - 1) + 1
    # The sample starts elsewhere in each step, even if it is a window that does not span the array.
    start = offset * _STEP_BETWEEN_SAMPLES % (length - reach + 1)
    sample = magnitude[start : start + reach : stride]
    largest = tf.cast(tf.math.ceil(density * count), tf.int32)
    return tf.reduce_min(tf.math.top_k(sample, largest, sorted=False).values)


def sample_of(length: int, sparsity: float) -> tuple[int, int]:
    """Returns the size and stride of the sample from which the threshold is estimated.

    The sample has 1% of the elements, or more if needed for 40 sampled elements to reach the
    threshold. With 40, the fraction that is selected is within about a sixth of the target.

    Example:
        >>> sample_of(10**6, 0.999), sample_of(10**6, 0.75), sample_of(1000, 0.999)
        ((40000, 25), (10000, 99), (1000, 1))
    """
    count = min(
        length, max(math.ceil(length / 100), math.ceil(_MIN_SELECTED_IN_SAMPLE / (1 - sparsity)))
    )
    stride = max(1, length // count)
    # An even stride would always hit the same channels.
    return count, max(1, stride - 1 + stride % 2)
