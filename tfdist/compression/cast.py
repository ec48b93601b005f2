"""Compression by casting to a shorter floating-point dtype."""

import tensorflow as tf

from tfdist.compression.base import Compressor


class CastCompressor(Compressor):
    """Sends float32 as another floating-point dtype; sums are computed in float32.

    ```
    g_r / p  --cast-->  wire  --cast-->  sum over ranks in float32  --cast-->  wire  --cast-->  * p
    ```

    g_r is the gradient of rank r, and p is the number of ranks. With "fp16", a magnitude above
    65504 * p becomes infinite and a magnitude below 6e-8 * p becomes zero, so use loss scaling.
    "bf16" has the range of float32 and 8 bits of precision. NaN and infinity are kept. "none"
    changes nothing.

    Example:
        >>> compressor = CastCompressor("bf16", tf.bfloat16)
        >>> compressor.decode(compressor.encode(tf.constant([[1.0, 3.14159]])), 2).numpy().tolist()
        [[1.0, 3.140625]]

    Reference:
        Goyal et al. 2017, arXiv 1706.02677, and Jia et al. 2018, arXiv 1807.11205, sum in half
        precision; here sums are in float32, since Gloo adds halves in software, and rounding once
        is more exact than rounding in every round.
    """

    def __init__(self, name: str, dtype: tf.DType) -> None:
        self.name = name
        self._dtype = dtype
        self.divide_first = dtype != tf.float32

    def encode(self, x: tf.Tensor) -> tf.Tensor:
        wire = tf.bitcast(tf.cast(x, self._dtype), tf.uint8)
        return tf.reshape(wire, [tf.shape(x)[0], -1])

    def decode(self, wire: tf.Tensor, length: int) -> tf.Tensor:
        elements = tf.reshape(wire, [-1, length, self._dtype.size])
        return tf.cast(tf.bitcast(elements, self._dtype), tf.float32)
