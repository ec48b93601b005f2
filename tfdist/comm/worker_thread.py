"""The thread on which background collectives run."""

import concurrent.futures
import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Generic, TypeVar

import tensorflow as tf

_Result = TypeVar("_Result")


class WorkerThread(Generic[_Result]):
    """Calls functions in order, on the CPU, on a thread that starts at the first `submit`.

    The thread is a daemon, unlike those of a thread pool: a failing rank must not wait at exit for
    a peer that never answers.
    """

    def __init__(self, name: str) -> None:
        self._queue = queue.SimpleQueue[tuple[Callable[[], _Result], Future[_Result]]]()
        self._thread = threading.Thread(target=self._run, daemon=True, name=name)
        self._lock = threading.Lock()
        self._last: Future[_Result] | None = None

    def submit(self, compute: Callable[[], _Result]) -> Future[_Result]:
        """Queues a function, and returns the future of its result."""
        future = Future[_Result]()
        with self._lock:
            if self._last is None:
                self._thread.start()
            self._last = future
            self._queue.put((compute, future))
        return future

    def wait(self, timeout_s: float | None = None) -> None:
        """Waits until all queued functions have returned or raised."""
        if self._last is not None:
            concurrent.futures.wait([self._last], timeout_s)

    def _run(self) -> None:
        while True:
            # In a function of its own, so that the idle thread holds nothing of the last call.
            _resolve(*self._queue.get())


def _resolve(compute: Callable[[], _Result], future: Future[_Result]) -> None:
    try:
        with tf.device("CPU:0"):
            future.set_result(compute())
    except Exception as error:
        future.set_exception(error)
