"""Quantization to eight bits, with error feedback."""

import math

import tensorflow as tf

from tfdist.compression.base import Compressor

_LARGEST = 126
_INF = 127
_NAN = -128


class Int8Compressor(Compressor):
    """Quantizes each element to one of 253 equally spaced levels from -max |x| to max |x|.

    ```
    scale = max |x| / 126    over the finite elements of a row, one rank's shard of a bucket
    wire  = scale (4 bytes), round(x / scale) (1 byte each)
                             127, -127 and -128 stand for inf, -inf and NaN
    y     = scale * wire
    e     = x - y            the residual, added to x in the next step, so that nothing is lost
    ```

    Example:
        >>> compressor = Int8Compressor()
        >>> wire = compressor.encode(tf.constant([[126.0, -3.0, float("inf"), 0.2]]))
        >>> compressor.decode(wire, 4).numpy().tolist()
        [[126.0, -3.0, inf, 0.0]]

    Reference:
        Seide et al. 2014, "1-bit stochastic gradient descent", section 3, for error feedback. Here
        eight bits, scaled by row.
    """

    name = "int8"
    keeps_error = True

    def encode(self, x: tf.Tensor) -> tf.Tensor:
        finite = tf.math.is_finite(x)
        largest = tf.reduce_max(tf.where(finite, tf.abs(x), 0.0), axis=1, keepdims=True)
        scale = largest / _LARGEST
        steps = tf.round(tf.math.divide_no_nan(tf.where(finite, x, 0.0), scale))
        steps = tf.clip_by_value(steps, -_LARGEST, _LARGEST)
        special = tf.where(tf.math.is_nan(x), float(_NAN), _INF * tf.sign(x))
        codes = tf.bitcast(tf.cast(tf.where(finite, steps, special), tf.int8), tf.uint8)
        return tf.concat([tf.bitcast(tf.reshape(scale, [-1]), tf.uint8), codes], axis=1)

    def decode(self, wire: tf.Tensor, length: int) -> tf.Tensor:
        scale = tf.bitcast(wire[:, :4], tf.float32)[:, None]
        codes = tf.cast(tf.bitcast(wire[:, 4:], tf.int8), tf.float32)
        y = codes * scale
        y = tf.where(tf.abs(codes) == _INF, math.inf * codes, y)
        return tf.reshape(tf.where(codes == _NAN, math.nan, y), [-1, length])
