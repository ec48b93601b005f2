"""Asynchronous point-to-point channels between two ranks."""

import math
import queue
import threading
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from tfdist.comm.backends.p2p.buffer_pool import aligned_offsets
from tfdist.comm.backends.p2p.transport import as_bytes, Transport


class Kind(NamedTuple):
    """The number of dimensions and the dtype of an expected array."""

    dimensions: int
    dtype: npt.DTypeLike


class SendQueue:
    """A send queue to the only other rank of a transport.

    A background thread sends the queued lists of arrays in order.
    """

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._waiting: queue.SimpleQueue[tuple[int, np.ndarray]] = queue.SimpleQueue()
        self._error: Exception | None = None
        threading.Thread(target=self._work, daemon=True, name="tfdist-send-queue").start()

    def put(self, epoch: int, arrays: Sequence[np.ndarray]) -> None:
        """Queues arrays, or raises the error of an earlier send.

        A receiver that expects a later epoch than `epoch` discards the arrays.
        """
        if self._error is not None:
            raise self._error
        self._waiting.put((epoch, pack(arrays)))

    def _work(self) -> None:
        while True:
            epoch, message = self._waiting.get()
            try:
                for part in (np.array([epoch, message.size], np.int64), message):
                    self._transport.wait_some(
                        [self._transport.send(part, 1 - self._transport.rank)]
                    )
            except Exception as error:
                self._error = error


class Inbox:
    """A receive queue, which a thread fills from a `SendQueue` over a dedicated transport."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._expected: queue.SimpleQueue[int] = queue.SimpleQueue()
        self._arrived: queue.SimpleQueue[np.ndarray | Exception] = queue.SimpleQueue()
        threading.Thread(target=self._work, daemon=True, name="tfdist-inbox").start()

    def expect(self, epoch: int, count: int) -> None:
        """Tells the inbox's thread to receive `count` more messages that were sent with `epoch`.

        `epoch` is a counter that both ranks increase when a training epoch begins. The thread
        discards messages with a lower number, which an interrupted epoch has left behind.

        The thread starts a receive only for an expected message. So once all of those have arrived,
        no receive is pending in the transport, and the rank can exit.
        """
        for _ in range(count):
            self._expected.put(epoch)

    def get(self, kinds: Sequence[Kind]) -> list[np.ndarray]:
        """Waits for the next message and returns its arrays, which must match `kinds`.

        Raises the transport's error if the sender is lost.
        """
        message = self._arrived.get()
        if isinstance(message, Exception):
            raise message
        return unpack(message, kinds)

    def _work(self) -> None:
        while True:
            expected = self._expected.get()
            try:
                epoch, message = self._receive()
                while epoch < expected:  # that epoch was interrupted
                    epoch, message = self._receive()
                self._arrived.put(message)
            except Exception as error:
                self._arrived.put(error)

    def _receive(self) -> tuple[int, np.ndarray]:
        header = np.empty(2, np.int64)
        self._transport.wait_some([self._transport.receive(header, 1 - self._transport.rank)])
        message = np.empty(header[1], np.uint8)
        self._transport.wait_some([self._transport.receive(message, 1 - self._transport.rank)])
        return int(header[0]), message


def pack(arrays: Sequence[np.ndarray]) -> np.ndarray:
    """Serializes arrays into one byte array, after a header with their shapes.

    Example:
        >>> message = pack([np.eye(2), np.array(3)])
        >>> [array.tolist() for array in unpack(message, [Kind(2, "float64"), Kind(0, "int64")])]
        [[[1.0, 0.0], [0.0, 1.0]], 3]
    """
    shapes = np.array([size for array in arrays for size in array.shape], np.int64)
    parts = [as_bytes(np.ascontiguousarray(part)) for part in (shapes, *arrays)]
    *starts, end = aligned_offsets([part.size for part in parts], 1)
    message = np.empty(end, np.uint8)
    for start, part in zip(starts, parts, strict=True):
        message[start : start + part.size] = part
    return message


def unpack(message: np.ndarray, kinds: Sequence[Kind]) -> list[np.ndarray]:
    """Returns the arrays that `pack` was given, without a copy."""
    count = sum(kind.dimensions for kind in kinds)
    dimensions = iter(message[: 8 * count].view(np.int64).tolist())
    shapes = [[next(dimensions) for _ in range(kind.dimensions)] for kind in kinds]
    sizes = [
        math.prod(shape) * np.dtype(kind.dtype).itemsize
        for shape, kind in zip(shapes, kinds, strict=True)
    ]
    _, *starts, _ = aligned_offsets([8 * count, *sizes], 1)
    parts = (message[start : start + size] for start, size in zip(starts, sizes, strict=True))
    return [
        part.view(kind.dtype).reshape(shape)
        for part, kind, shape in zip(parts, kinds, shapes, strict=True)
    ]
