"""The compressor interface."""

import abc

import tensorflow as tf


class Compressor(abc.ABC):
    """Encodes the rows of a matrix as fewer bytes.

    ```
    wire = encode(x)              x: float32, (rows, n), n a multiple of 16
                                  wire: uint8, (rows, bytes)
    y    = decode(wire, n)        y approximates x; each row is encoded independently
    ```

    To add a compressor, subclass this class in a new file, and register the subclass in
    `COMPRESSORS` of `tfdist/compression/__init__.py`.

    Attributes:
        name: The value of `compression=` that selects this compressor, such as "fp16".
        divide_first: Whether values are divided by the number of ranks before encoding, and their
            sum is multiplied by that number afterwards. What is sent is then a mean, which can fit
            the encoded dtype when the sum would overflow it.
        keeps_error: Whether to use error feedback: each rank adds its compression error to what it
            sends next.
    """

    name: str
    divide_first: bool = False
    keeps_error: bool = False

    @abc.abstractmethod
    def encode(self, x: tf.Tensor) -> tf.Tensor:
        """Encodes each row as bytes."""

    @abc.abstractmethod
    def decode(self, wire: tf.Tensor, length: int) -> tf.Tensor:
        """Decodes bytes to rows of `length` float32 elements."""
