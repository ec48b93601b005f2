"""A count sketch, which gives the norm of a sum over ranks without sending its terms."""

import math

import numpy as np
import tensorflow as tf

_BUCKETS = 127  # a prime, so that a column of a matrix spreads over the buckets as a row does


def count_sketch(x: tf.Tensor) -> tf.Tensor:
    """Computes 127 sums of the elements of `x`, with random signs.

    The result is linear in `x`, so the sketch of a sum is the sum of the sketches. Its norm
    estimates the norm of `x`, with a standard error of 6 to 12 %.

    Each element's sign is the product of two signs from small tables, so no sign is stored or drawn
    per element. The signs of any two elements are still independent, which makes the squared norm
    unbiased.
    """
    length = x.shape.num_elements()
    side = math.ceil(math.sqrt(length / _BUCKETS))
    # The legacy generator gives the same numbers with every version of NumPy, and so on all ranks.
    inner, outer = np.random.RandomState(0).choice(
        np.array([-1, 1], np.float32), (2, side, _BUCKETS)
    )
    flat = tf.reshape(tf.cast(x, tf.float32), [-1])
    aligned = (length - 1) // inner.size * inner.size
    # Padding the whole tensor would copy it, so pad only the last block.
    last = tf.concat([flat[aligned:], tf.zeros([aligned + inner.size - length])], 0)
    sums = tf.concat(
        [
            tf.reduce_sum(tf.reshape(part, [-1, *inner.shape]) * inner, 1)
            for part in (flat[:aligned], last)
        ],
        0,
    )
    return tf.reduce_sum(sums * outer[: sums.shape[0]], 0)
