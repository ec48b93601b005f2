"""Waits in a graph for work on another thread, without occupying an inter-op thread."""

from collections.abc import Callable, Sequence
from concurrent.futures import Future

import numpy as np
import tensorflow as tf


class FutureWaiter:
    """Waits for one future at a time, with the asynchronous kernel of a queue.

    Horovod's background all-reduce is a `tf.function`, and so needs an inter-op thread. It would
    never start while a rank's only one waited for its result in a `tf.numpy_function`.
    """

    def __init__(self) -> None:
        with tf.init_scope(), tf.device("CPU:0"):
            self._done = tf.queue.FIFOQueue(capacity=-1, dtypes=[tf.bool], shapes=[[]])

    def wait_for(
        self, start: Callable[..., Future[np.ndarray]], inputs: Sequence[tf.Tensor]
    ) -> tf.Tensor:
        """Returns a tensor that is ready once the future of `start(*inputs)` is done."""

        def count_pending(*arrays: np.ndarray) -> np.int32:
            future = start(*arrays)
            if future.done():
                return np.int32(0)
            future.add_done_callback(lambda _: self._done.enqueue(np.True_))
            return np.int32(1)

        with tf.device("CPU:0"):
            num_pending = tf.numpy_function(count_pending, list(inputs), tf.int32)
            num_pending.set_shape([])
            return self._done.dequeue_many(num_pending)
