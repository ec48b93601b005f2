"""The changeable batch size behind `tfdist.data.rampable`."""

from collections.abc import Callable
from typing import NamedTuple

import tensorflow as tf


class Ramp(NamedTuple):
    """The batch size of a rampable dataset."""

    size: tf.Variable
    first: int  # the initial size
    num_samples: int  # of an epoch; negative if unknown

    def batch(
        self, samples: tf.data.Dataset, part: Callable[[tf.Tensor], tf.Tensor] = tf.identity
    ) -> tf.data.Dataset:
        """Batches by the current value of `size`, which is read again for each batch.

        `part` maps that global batch size to the size to use, such as one rank's part of it.
        """
        with tf.init_scope(), tf.device("CPU:0"):
            zero = tf.zeros([], tf.int64)

        def key(*sample: object) -> tf.Tensor:
            # tf.data skips the call of a function that returns one of its inputs; a constant would
            # cost a call for each sample.
            return tf.compat.v1.get_default_graph().capture_call_time_value(
                lambda: zero, tf.TensorSpec([], tf.int64)
            )

        return samples.group_by_window(
            key_func=key,
            reduce_func=lambda _, window: window.batch(part(self.size.read_value())),
            window_size_func=lambda _: part(self.size.read_value()),
        )

    @property
    def steps(self) -> int | None:
        """The number of batches in an epoch at the current size; None if it is unknown."""
        if self.num_samples < 0:
            return None
        return -(-self.num_samples // int(self.size.numpy()))
