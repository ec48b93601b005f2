"""Estimates the gradient noise scale from the per-replica and global gradients of a step."""

from collections.abc import Sequence

import tensorflow as tf

from tfdist.comm.tensors import Copies, Gradient, host_variable, merge_duplicates


class NoiseScaleMeter:
    """Measures how much the gradients of the replicas differ, while they are all-reduced.

    ```
    g_r: the mean gradient of replica r, which has b_r of the B samples
    R: the number of replicas that have samples
    small = sum of b_r / B * |g_r|^2        big = |sum of b_r / B * g_r|^2
    S = B * (small - big) / (R - 1)         G = (R * big - small) / (R - 1)
    ```

    S estimates the variance of one sample's gradient, summed over its elements, and G the squared
    norm of the true gradient. Since the mean of |g_r|^2 is G + S / b_r, both estimates are
    unbiased. Their moving averages are `noise` and `signal`; a step whose gradient is not finite,
    or in which one replica has all samples, is left out.

    Args:
        elements: How many elements the gradients have; an all-reduce of less than half as many is
            taken to carry statistics, and is not measured.
        smoothing: The decay of the moving averages.
    """

    def __init__(self, elements: int, smoothing: float) -> None:
        self._elements = elements
        self._smoothing = smoothing
        self.noise = host_variable(0.0, tf.float32)
        self.signal = host_variable(0.0, tf.float32)
        self.updates = host_variable(0, tf.int64)
        self.batches = host_variable(1.0, tf.float32)  # accumulated before each all-reduce

    def is_for(self, values: Sequence[Copies]) -> bool:
        """Returns whether a reduction is large enough to be that of the gradients."""
        elements = sum(int(copies[0].shape.num_elements() or 0) for copies in values)
        return 2 * elements >= self._elements

    def measure(self, values: Sequence[Copies], shares: list[tf.Tensor]) -> list[tf.Tensor]:
        """Returns what each device all-reduces: its term of `small`, and 1 if it has samples."""
        norms = [
            _squared_norm([copies[device] for copies in values]) for device in range(len(shares))
        ]
        pairs = zip(norms, shares, strict=True)
        return [
            tf.stack([tf.math.divide_no_nan(norm, share), tf.cast(share > 0, tf.float32)])
            for norm, share in pairs
        ]

    def update(self, totals: Sequence[Gradient], measured: tf.Tensor, samples: tf.Tensor) -> None:
        """Updates the moving averages.

        `totals` are the reduced gradients, `measured` is the reduced result of `measure`, and
        `samples` is the global batch size.
        """
        small = measured[0]
        replicas = measured[1]
        big = _squared_norm(totals)
        samples = tf.cast(samples, tf.float32) * self.batches.read_value()
        noise = samples * tf.math.divide_no_nan(small - big, replicas - 1)
        signal = tf.math.divide_no_nan(replicas * big - small, replicas - 1)
        is_valid = tf.math.is_finite(small) & tf.math.is_finite(big) & (replicas > 1)
        for average, value in ((self.noise, noise), (self.signal, signal)):
            old = average.read_value()
            average.assign(
                tf.where(is_valid, self._smoothing * old + (1 - self._smoothing) * value, old)
            )
        self.updates.assign_add(tf.cast(is_valid, tf.int64))


def _squared_norm(tensors: Sequence[Gradient]) -> tf.Tensor:
    dense = [merge_duplicates(t).values if isinstance(t, tf.IndexedSlices) else t for t in tensors]
    return tf.add_n([tf.reduce_sum(tf.square(tf.cast(t, tf.float32))) for t in dense])
