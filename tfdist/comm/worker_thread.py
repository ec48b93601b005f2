"""The thread on which a subgroup's background all-reduces run."""

import concurrent.futures
import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future

import numpy as np
import tensorflow as tf


class WorkerThread:
    """Calls functions in order, on the CPU, on a thread that starts with the first.

    The thread is a daemon, unlike those of a thread pool: a failing rank must not wait at exit for
    a peer that never answers.
    """

    def __init__(self, name: str) -> None:
        self._queue = queue.SimpleQueue[tuple[Callable[[], np.ndarray], Future[np.ndarray]]]()
        self._thread = threading.Thread(target=self._run, daemon=True, name=name)
        self._lock = threading.Lock()
        self._last: Future[np.ndarray] | None = None

    def submit(self, compute: Callable[[], np.ndarray]) -> Future[np.ndarray]:
        """Queues a function, and returns the future of its result."""
        future = Future[np.ndarray]()
        with self._lock:
            if self._last is None:
                self._thread.start()
            self._last = future
            self._queue.put((compute, future))
        return future

    def wait(self) -> None:
        """Waits until all queued functions have returned or raised."""
        if self._last is not None:
            concurrent.futures.wait([self._last])

    def _run(self) -> None:
        while True:
            compute, future = self._queue.get()
            try:
                with tf.device("CPU:0"):
                    future.set_result(compute())
            except Exception as error:
                future.set_exception(error)
