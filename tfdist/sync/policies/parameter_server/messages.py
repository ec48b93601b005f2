"""What a worker and the server send each other."""

import json
import math
from collections.abc import Sequence
from typing import NamedTuple, TypeVar

import numpy as np

from tfdist.comm.backends.p2p.buffer_pool import BufferPool
from tfdist.comm.backends.p2p.transport import MAX_SLEEP_S, Transport


class Request(NamedTuple):
    """A worker's message to the server, which delivers a gradient and asks for the next batch.

    Attributes:
        worker: The rank that the sender had when the job started.
        end: The number of batches that the sender has read in all; None while it still reads.
        stops: Whether the sender has ended because of `stop_training` or an error, rather than at
            the end of the data.
        failure: Describes that error.
        first_rate: The batch to which the first of `rates` belongs.
        rates: A `rates.Rate` for each batch that the sender has read since its last request.
        arrays: The sender's statistics after the step, then the packed gradient; empty without a
            gradient.
    """

    worker: int
    end: int | None = None
    stops: bool = False
    failure: str = ""
    first_rate: int = 0
    rates: Sequence[Sequence[float]] = ()
    arrays: Sequence[np.ndarray] = ()


class Reply(NamedTuple):
    """The answer to a `Request`.

    Attributes:
        batch: The number of the batch to train on; None if none is left. For a worker that has
            reached its end, None means that the epoch is over.
        unfinished: The batches that would be handed out again if a rank were lost.
        stop_at: The number of batches after which some worker has stopped training.
        failure: Describes the first error that has ended the epoch on any rank.
        arrays: The weights and the statistics; empty without a batch.
    """

    batch: int | None = None
    unfinished: Sequence[int] = ()
    stop_at: int | None = None
    failure: str = ""
    arrays: Sequence[np.ndarray] = ()


_Message = TypeVar("_Message", Request, Reply)


class Connection:
    """Messages between the two ranks of a transport; used by one thread at a time.

    A message consists of the header's length, the header as JSON, and the arrays, which are sent
    without a copy.

    Args:
        transport: Connects the two ranks.
        idle_sleep_s: The longest sleep between two polls, until a message begins to arrive.
    """

    def __init__(self, transport: Transport, idle_sleep_s: float = MAX_SLEEP_S) -> None:
        self._transport = transport
        self._idle_sleep_s = idle_sleep_s
        self._peer = 1 - transport.rank
        self._pool = BufferPool()

    def send(self, message: Request | Reply) -> None:
        fields = message[:-1]
        arrays = message.arrays
        specs = [(array.dtype.name, array.shape) for array in arrays]
        header = np.frombuffer(json.dumps([fields, specs]).encode(), np.uint8)
        parts: list[np.ndarray] = [np.array([header.size], np.int64), header, *arrays]
        self._transport.wait_all([self._transport.send(part, self._peer) for part in parts])

    def receive(self, kind: type[_Message]) -> _Message:
        self._transport.max_sleep_s = self._idle_sleep_s
        (length,) = self._fill([np.empty(1, np.int64)])
        self._transport.max_sleep_s = MAX_SLEEP_S  # MPI may transfer only while it is polled
        (header,) = self._fill([np.empty(length[0], np.uint8)])
        fields: list[object]
        fields, specs = json.loads(header.tobytes())
        arrays = [
            self._pool.take_rounded(math.prod(shape), np.dtype(dtype)).reshape(shape)
            for dtype, shape in specs
        ]
        return kind._make([*fields, self._fill(arrays)])

    def _fill(self, arrays: list[np.ndarray]) -> list[np.ndarray]:
        self._transport.wait_all([self._transport.receive(array, self._peer) for array in arrays])
        return arrays
