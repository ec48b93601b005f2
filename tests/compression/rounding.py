"""An example of a new compressor: this file, and one entry in `COMPRESSORS`."""

import tensorflow as tf

from tfdist.compression import Compressor


class RoundingCompressor(Compressor):
    """Sends each element as the nearest integer, in one byte."""

    def encode(self, x):
        return tf.bitcast(tf.cast(tf.round(x), tf.int8), tf.uint8)

    def decode(self, wire, length):
        return tf.cast(tf.bitcast(wire, tf.int8), tf.float32)
