"""Waits in a graph for work on another thread, without occupying an inter-op thread."""

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future

import numpy as np
import tensorflow as tf


class FutureWaiter:
    """Waits for one future at a time, with the asynchronous kernel of a queue.

    Horovod's background all-reduce is a `tf.function`, and so needs an inter-op thread. It would
    never start while the rank's only inter-op thread waited for its result in a
    `tf.numpy_function`.
    """

    def __init__(self) -> None:
        with tf.init_scope(), tf.device("CPU:0"):
            self._done = tf.queue.FIFOQueue(capacity=-1, dtypes=[tf.bool], shapes=[[]])
        self._lock = threading.Lock()
        self._watched: Future[np.ndarray] | None = None

    def wait_for(
        self, start: Callable[..., Future[np.ndarray]], inputs: Sequence[tf.Tensor]
    ) -> tf.Tensor:
        """Returns a tensor that is ready once the future of `start(*inputs)` is done."""
        with tf.device("CPU:0"):
            num_signals = tf.numpy_function(
                lambda *arrays: self._watch(start(*arrays)), list(inputs), tf.int32
            )
            num_signals.set_shape([])
            return self._done.dequeue_many(num_signals)

    def _watch(self, future: Future[np.ndarray]) -> np.int32:
        """Returns how many signals to dequeue: the future's, and any that an aborted step left."""
        if future.done():
            return np.int32(0)
        with self._lock:
            self._watched = future
            num_left = int(self._done.size())
        future.add_done_callback(self._signal)
        return np.int32(num_left + 1)

    def _signal(self, future: Future[np.ndarray]) -> None:
        with self._lock:
            if future is self._watched:
                self._watched = None
                self._done.enqueue(np.True_)
