"""The background reducer, which overlaps all-reduces with the backward pass."""

import collections
import concurrent.futures
import itertools
import queue
import threading
import types
import weakref
from collections.abc import Callable
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.p2p.flow import Flow
from tfdist.comm.backends.p2p.plan_runner import PlannedAllReduce
from tfdist.comm.reducers.base import BucketReducer, Message, Steps
from tfdist.comm.reducers.packing import Packer, unpack
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.tensors import Copies

_MAX_IN_FLIGHT = 2


class BlockingAllReduce:
    """Adapts a backend's own all-reduce to the interface of `PlannedAllReduce`."""

    # Horovod matches operations by name in the whole process, and learns it only in a graph.
    _numbers = itertools.count()

    def __init__(self, backend: Backend) -> None:
        name = f"tfdist.delayed.{next(self._numbers)}"
        signature = [tf.TensorSpec([None], tf.float32)]
        self._all_reduce = tf.function(
            lambda tensor: backend.all_reduce([tensor], name)[0], signature, autograph=False
        )

    def __call__(self, array: np.ndarray) -> np.ndarray:
        return self._all_reduce(tf.constant(array)).numpy()

    def begin(self, array: np.ndarray) -> types.SimpleNamespace:
        # The result has the attributes of a finished `Flow`.
        return types.SimpleNamespace(array=self(array), left=0)

    def progress(self) -> None:
        """Does nothing, since `begin` has finished the all-reduce."""


_InFlight = collections.deque[
    tuple[Flow | types.SimpleNamespace, concurrent.futures.Future[np.ndarray]]
]


class BackgroundReducer(BucketReducer):
    """All-reduces packed buckets in order on a thread of its own.

    ```
    TensorFlow       pack 0    pack 1    pack 2      ...       wait 0    wait 1    wait 2
    this thread             sum 0 ......... sum 1 ......... sum 2 .........
    the wire                always busy: the next all-reduce starts while the last messages
                            of the previous one are in flight
    ```

    TensorFlow has as many threads as cores, and all of them may be busy with long operations when a
    bucket is ready. The reducer's thread needs none of them, neither to start a bucket nor to go on
    to the next. TensorFlow's threads wait for its results only after all buckets are packed. The
    executor has the buckets packed, and so all-reduced, in the same order on all ranks.
    """

    def __init__(self, all_reduce: PlannedAllReduce | BlockingAllReduce) -> None:
        self._all_reduce = all_reduce
        self._packer = Packer()
        self._numbers = itertools.count()
        # This reference is weak, so that the future's buffer can be reused.
        self._last: Callable[[], concurrent.futures.Future[np.ndarray] | None] = lambda: None
        self._started: dict[int, concurrent.futures.Future[np.ndarray]] = {}
        self._queue: queue.SimpleQueue[tuple[np.ndarray | None, concurrent.futures.Future[Any]]] = (
            queue.SimpleQueue()
        )
        # A daemon, unlike those of a thread pool: a failing rank must not wait at exit for a peer
        # that never answers.
        self._thread = threading.Thread(target=self._work, daemon=True, name="tfdist-send")
        self._starting = threading.Lock()

    def steps(self, values: list[Copies], state: ReducerState | None = None) -> Steps:
        number = self._packer.pack_then(self._start, values, tf.int64)(None)
        dtype = values[0][0].dtype
        total = yield Message(
            lambda name: tf.numpy_function(self._wait, [number], dtype, name=name),
            number,
            is_started=True,
        )
        total.set_shape([None])
        return unpack(total, [copies[0] for copies in values])

    def only_steps(self, values: list[Copies]) -> Steps:
        """Packs and all-reduces in one call, without the hand-overs to the thread and back."""
        total = yield Message(self._packer.pack_then(self._run_now, values, values[0][0].dtype))
        total.set_shape([None])
        return unpack(total, [copies[0] for copies in values])

    def begin(self, array: np.ndarray) -> concurrent.futures.Future[np.ndarray]:
        """Queues the all-reduce of a flat array, which it may overwrite."""
        future = concurrent.futures.Future[np.ndarray]()
        self._last = weakref.ref(future)
        self._submit(array, future)
        return future

    def stop(self) -> None:
        """Waits until nothing is in flight, and discards the results.

        Those all-reduces have either failed because a rank was lost, or are no longer needed.
        """
        stopped = concurrent.futures.Future[None]()
        self._submit(None, stopped)
        stopped.result()
        self._started.clear()

    def reconfigure(self, all_reduce: PlannedAllReduce | BlockingAllReduce) -> None:
        """Uses another all-reduce from now on."""
        self._all_reduce = all_reduce

    def _submit(
        self,
        array: np.ndarray | None,
        future: concurrent.futures.Future[np.ndarray] | concurrent.futures.Future[None],
    ) -> None:
        # The thread starts late, since a rank may create its reducer in an exit handler, where
        # Python 3.12.0 to 3.12.2 start none.
        with self._starting:
            if self._thread.ident is None:
                self._thread.start()
        self._queue.put((array, future))

    def _run_now(self, packed: np.ndarray) -> np.ndarray:
        last = self._last()
        if last is not None and not last.done():  # the thread is using the transport
            return self.begin(packed).result()
        return self._all_reduce(packed)

    def _start(self, packed: np.ndarray) -> np.int64:
        number = next(self._numbers)
        self._started[number] = self.begin(packed)
        return np.int64(number)

    def _wait(self, number: np.ndarray) -> np.ndarray:
        return self._started.pop(int(number)).result()

    def _work(self) -> None:
        in_flight: _InFlight = collections.deque()
        while True:
            if not in_flight or (len(in_flight) < _MAX_IN_FLIGHT and not self._queue.empty()):
                self._start_next(in_flight)
            else:
                self._progress(in_flight)

    # Separate methods, so that no local variable of `_work` holds an array: a buffer is reused only
    # once nothing refers to it.

    def _start_next(self, in_flight: _InFlight) -> None:
        packed, future = self._queue.get()
        if packed is None:
            while in_flight:
                self._progress(in_flight)
            future.set_result(None)
            return
        try:
            in_flight.append((self._all_reduce.begin(packed), future))
        except Exception as error:
            future.set_exception(error)
        _resolve_finished(in_flight)

    def _progress(self, in_flight: _InFlight) -> None:
        try:
            self._all_reduce.progress()
        except Exception as error:
            while in_flight:
                in_flight.popleft()[1].set_exception(error)
        _resolve_finished(in_flight)


def _resolve_finished(in_flight: _InFlight) -> None:
    while in_flight and not in_flight[0][0].left:
        done, future = in_flight.popleft()
        future.set_result(done.array)
