"""Buckets that a thread of their own sends."""

import collections
import concurrent.futures
import itertools
import queue
import threading
import types
from collections.abc import Callable
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist.comm.backends.p2p.flow import Flow
from tfdist.comm.backends.p2p.planned_all_reduce import PlannedAllReduce
from tfdist.comm.reducers.base import BucketReducer, Message, Steps
from tfdist.comm.reducers.packing import Packer, unpack
from tfdist.comm.reducers.reducer_state import ReducerState

_AT_ONCE = 2


class AtOnce:
    """Sums each array of one dimension, by a function, before the next one begins."""

    def __init__(self, all_reduce_array: Callable[[np.ndarray], np.ndarray]) -> None:
        self._sum_array = all_reduce_array

    def begin(self, array: np.ndarray) -> Any:
        return types.SimpleNamespace(array=self._sum_array(array), left=0)  # as a `Flow` that is through

    def go_on(self) -> None:
        """Nothing is ever left."""


_Begun = collections.deque[tuple[Flow, concurrent.futures.Future[np.ndarray]]]


class BackgroundReducer(BucketReducer):
    """Sums packed buckets one after the other in one thread, beside the backward pass.

    ```
    TensorFlow       pack 0    pack 1    pack 2      ...       wait 0    wait 1    wait 2
    this thread             sum 0 ......... sum 1 ......... sum 2 .........
    the wire                always busy: the next sum begins while the last messages of the one before are on it
    ```

    TensorFlow has as many threads as cores, and all may be busy with long operations when a bucket is ready; this thread waits for
    none of them, nor between two buckets. TensorFlow's threads do not wait for it before all buckets are packed. The order of sums
    is that of the buckets, which the executor lets be packed in one order on all ranks.
    """

    def __init__(self, array_sum: PlannedAllReduce | AtOnce) -> None:
        self._array_sum = array_sum
        self._packer = Packer()
        self._numbers = itertools.count()
        self._started: dict[int, concurrent.futures.Future[np.ndarray]] = {}
        self._queue: queue.SimpleQueue[tuple[Any, concurrent.futures.Future[Any]]] = queue.SimpleQueue()
        # A daemon, unlike those of an executor: a rank that fails must not wait at its exit for one that never comes.
        threading.Thread(target=self._work, daemon=True, name="tfdist-send").start()

    def steps(self, values: list[list[Any]], state: ReducerState | None = None) -> Steps:
        number = self._packer.pack_then(self._start, values, tf.int64)
        dtype = values[0][0].dtype
        total: Any = yield Message(lambda name: tf.numpy_function(self._wait, [number], dtype, name=name), number, begun=True)
        total.set_shape([None])
        return unpack(total, [copies[0] for copies in values])

    def begin(self, array: np.ndarray) -> concurrent.futures.Future[np.ndarray]:
        """Sums an array of one dimension after what was begun before, and may write to it."""
        future = concurrent.futures.Future[np.ndarray]()
        self._queue.put((array, future))
        return future

    def stop(self) -> None:
        """Waits until nothing is sent any more: what was begun has failed, since a rank is gone, or will not be asked for."""
        stopped = concurrent.futures.Future[None]()
        self._queue.put((None, stopped))
        stopped.result()
        self._started.clear()

    def reconfigure(self, array_sum: PlannedAllReduce | AtOnce) -> None:
        """Sums in another way from now on."""
        self._array_sum = array_sum

    def _start(self, packed: np.ndarray) -> np.int64:
        number = next(self._numbers)
        self._started[number] = self.begin(packed)
        return np.int64(number)

    def _wait(self, number: np.ndarray) -> np.ndarray:
        return self._started.pop(int(number)).result()

    def _work(self) -> None:
        begun: _Begun = collections.deque()
        while True:
            if not begun or (len(begun) < _AT_ONCE and not self._queue.empty()):
                self._begin_next(begun)
            else:
                self._go_on(begun)

    # Only these know an array, and for a moment: a buffer is free when nobody refers to it, and the next one may be long in coming.

    def _begin_next(self, begun: _Begun) -> None:
        packed, future = self._queue.get()
        if packed is None:
            while begun:
                self._go_on(begun)
            future.set_result(None)
            return
        try:
            begun.append((self._array_sum.begin(packed), future))
        except Exception as error:
            future.set_exception(error)
        _hand_over(begun)

    def _go_on(self, begun: _Begun) -> None:
        try:
            self._array_sum.go_on()
        except Exception as error:
            while begun:
                begun.popleft()[1].set_exception(error)
        _hand_over(begun)


def _hand_over(begun: _Begun) -> None:
    while begun and not begun[0][0].left:
        done, future = begun.popleft()
        future.set_result(done.array)
