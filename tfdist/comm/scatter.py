"""Sends each rank a message of its own from rank 0, at once or on a background thread.

A message describes itself, so a rank can receive one of which it knows nothing:

```
8 bytes    the length of the JSON
JSON       the header, and the dtype and shape of each array
the rest   each array as it is, without a copy
```
"""

import atexit
import json
import math
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from typing import NamedTuple, TypeVar

import numpy as np

from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.backends.interrupt import Interrupt
from tfdist.comm.backends.p2p.buffer_pool import BufferPool
from tfdist.comm.backends.p2p.transport import as_bytes, Transport
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.worker_thread import WorkerThread

_Result = TypeVar("_Result")
# Rank 0 may take long to make a message, and MPI cannot wake a thread when it arrives.
_MAX_SLEEP_S = 2e-3
_EXIT_TIMEOUT_S = 5.0


class Message(NamedTuple):
    """Plain values that JSON can hold, and arrays of numbers."""

    header: Mapping[str, object]
    arrays: Sequence[np.ndarray] = ()


class Scatter:
    """Scatters messages over a transport that nothing else uses."""

    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        self._pool = BufferPool()

    def __call__(self, make: Callable[[], Sequence[Message]]) -> Message:
        """Sends each rank its message from rank 0, and returns this rank's message.

        Only rank 0 calls `make`, which returns one message for each rank.

        This is a collective: every rank must call it.
        """
        if self.transport.rank:
            return self._receive()
        own, *others = make()
        requests = []
        for rank, message in enumerate(others, 1):
            requests += [self.transport.send(part, rank) for part in _parts_of(message)]
        # The maker may refill its arrays before this rank has used them.
        copies = [self._take(array.dtype, array.shape) for array in own.arrays]
        for copy, array in zip(copies, own.arrays, strict=True):
            np.copyto(copy, array)
        self.transport.wait_all(requests)
        return Message(own.header, copies)

    def _take(self, dtype: np.dtype[np.generic], shape: Sequence[int]) -> np.ndarray:
        return self._pool.take_rounded(math.prod(shape), dtype).reshape(shape)

    def _receive(self) -> Message:
        length = np.empty(1, np.int64)
        self._fill([length])
        text = np.empty(length[0], np.uint8)
        self._fill([text])
        header, layouts = json.loads(text.tobytes())
        arrays = [self._take(np.dtype(dtype), shape) for dtype, shape in layouts]
        self._fill([as_bytes(array) for array in arrays if array.size])
        return Message(header, arrays)

    def _fill(self, views: Sequence[np.ndarray]) -> None:
        self.transport.wait_all([self.transport.receive(view, 0) for view in views])


def _parts_of(message: Message) -> list[np.ndarray]:
    layouts = [(array.dtype.name, array.shape) for array in message.arrays]
    text = json.dumps([message.header, layouts]).encode()
    arrays = [np.ascontiguousarray(array) for array in message.arrays if array.size]
    return [np.array([len(text)], np.int64), np.frombuffer(text, np.uint8), *map(as_bytes, arrays)]


class BackgroundScatter:
    """Scatters on a thread and on connections of its own, in the order of `submit`.

    That order must be the same on all ranks. Nothing is created before the first `connect`.
    """

    _scatter: Scatter

    def __init__(self, control: ControlPlane, coordinator: Coordinator) -> None:
        self._control = control
        self._coordinator = coordinator
        self._interrupt = Interrupt()
        self._thread = WorkerThread[object]("tfdist-scatter")
        self._num_submitted = 0

    @property
    def is_available(self) -> bool:
        return self._control.has_transport

    def connect(self) -> None:
        """Opens the connections, or realigns them if an error has stopped some ranks early.

        This is a collective: every rank must call it.
        """
        counts = self._coordinator.gather("prepare to send input", self._num_submitted)
        if not hasattr(self, "_scatter"):
            self._scatter = Scatter(self._control.open_transport(self._interrupt))
            if self._control.rank:
                self._scatter.transport.max_sleep_s = _MAX_SLEEP_S
            atexit.register(self._stop)
        for _ in range(max(counts) - self._num_submitted):
            self.submit(lambda scatter: scatter(lambda: [Message({})] * len(counts)))

    def submit(self, run: Callable[[Scatter], _Result]) -> Future[_Result]:
        """Queues a function, which must scatter exactly once."""
        self._num_submitted += 1
        return self._thread.submit(lambda: run(self._scatter))  # type: ignore[return-value]

    def result(self, future: Future[_Result]) -> _Result:
        """Waits for a submitted function, and returns its result.

        Waiting here, in this module, lets the stall monitor see that the rank waits for a message.
        """
        return future.result()

    def _stop(self) -> None:
        # After an error a message may never come, and MPI must not be polled while it shuts down.
        self._interrupt.reason = "this rank is exiting"
        self._thread.wait(_EXIT_TIMEOUT_S)
