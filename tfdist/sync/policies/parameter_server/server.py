"""The parameter server of one epoch."""

import threading
from collections.abc import Sequence

import numpy as np

from tfdist.comm.backends.p2p.transport import MAX_SLEEP_S, Transport
from tfdist.comm.health.consistency import describe_error
from tfdist.sync.policies.parameter_server.batch_queue import BatchQueue
from tfdist.sync.policies.parameter_server.layout import Layout
from tfdist.sync.policies.parameter_server.messages import Connection, Reply, Request
from tfdist.sync.policies.parameter_server.rates import Rate
from tfdist.sync.policies.parameter_server.server_optimizer import ServerOptimizer

_IDLE_SLEEP_S = 1e-3


class Server:
    """Applies gradients in the order of their arrival, and hands out the next batches.

    For each other rank, a thread receives the requests and calls `answer`. Rank 0's own worker
    calls `answer` directly. So transfers overlap with each other and with updates, while a lock
    lets only one update run at a time.

    Attributes:
        queue: The batches of the epoch.
        failure: Describes the first error of a worker or the optimizer; empty without one.
        update_error: What the optimizer has raised, if anything.
    """

    def __init__(
        self, optimizer: ServerOptimizer, layout: Layout, max_staleness: int | None
    ) -> None:
        self._optimizer = optimizer
        self._layout = layout
        self.queue = BatchQueue(max_staleness)
        self.update_error: Exception | None = None
        self._stop_at: int | None = None
        self.failure = ""
        optimizer.read_model()
        self._statistics = layout.statistics.common()
        self._rates: dict[int, Rate] = {}  # by update
        self._sent: dict[int, Sequence[np.ndarray]] = {}  # by worker

        self._changed = threading.Condition()
        self._threads: list[threading.Thread] = []
        self._waiting: list[int] = []
        self._ended: set[int] = set()
        self._error: Exception | None = None

    @property
    def has_stopped(self) -> bool:
        """Whether the epoch ends before its data does."""
        return self._stop_at is not None

    @property
    def is_finished(self) -> bool:
        return len(self._ended) == len(self._threads) + 1 and not self.queue.unfinished

    def start(self, transports: list[Transport]) -> None:
        """Serves rank 0 and the ranks at the other end of these transports.

        This is called again after a rank is lost. The gradients in flight are then discarded, and
        all remaining workers ask for a batch again.
        """
        self.queue.take_back()
        self._sent = {}
        self._ended = set()
        self._error = None
        # A thread waits for a whole step, and each poll takes Python's lock. So together the
        # threads poll no more often than one transfer does.
        idle_sleep_s = max(_IDLE_SLEEP_S, MAX_SLEEP_S * len(transports))
        connections = [Connection(transport, idle_sleep_s) for transport in transports]
        self._threads = [
            threading.Thread(target=self._serve, args=(each,), daemon=True, name="tfdist-server")
            for each in connections
        ]
        for thread in self._threads:
            thread.start()

    def join(self) -> None:
        """Waits for the threads, which end with the epoch, or when a rank is lost."""
        for thread in self._threads:
            thread.join()

    def answer(self, request: Request) -> Reply:
        """Applies a request's gradient, and waits until its worker can be answered.

        Raises:
            Exception: Whatever has ended one of the threads.
        """
        with self._changed:
            self.accept(request)
            self._waiting.append(request.worker)
            try:
                self._changed.wait_for(lambda: self._error is not None or self._is_due(request))
            finally:
                self._waiting.remove(request.worker)
                self._changed.notify_all()
            if self._error is not None:
                raise self._error
            return self._reply(request.worker)

    def accept(self, request: Request) -> None:
        """Applies a request's gradient and records its other contents, without replying."""
        with self._changed:
            # An update takes the rate of its own number, and not that of its batch. Some worker
            # has reported that rate, since n gradients include one of batch n - 1 or later.
            for update, rate in enumerate(request.rates, request.first_rate):
                if update >= len(self.queue.arrivals):
                    self._rates.setdefault(update, Rate(*rate))
            if request.arrays:
                self._apply(request.worker, request.arrays)
            if request.end is not None:
                self.queue.end_at(request.worker, request.end)
                self._ended.add(request.worker)
                if request.stops:
                    # One batch more lets the others run into the same error in their input.
                    self._stop(request.end + bool(request.failure), request.failure)
            self._changed.notify_all()

    def write_model(self) -> None:
        """Gives rank 0's model the server's state."""
        with self._changed:
            self._optimizer.write_model()
            self._layout.statistics.assign_common(self._statistics)

    def _apply(self, worker: int, arrays: Sequence[np.ndarray]) -> None:
        weights_then, *then = self._sent.pop(worker)
        statistics, gradient = arrays[: len(then)], arrays[len(then) :]
        rate = self._rates.pop(len(self.queue.arrivals))
        staleness = self.queue.finish(worker).staleness
        try:
            self._optimizer.apply(gradient, rate, staleness, weights_then)
        except Exception as error:  # the workers must still get their answers
            self.update_error = self.update_error or error
            self._stop(0, f"the server ({describe_error(error)})")
        else:
            self._statistics = self._layout.statistics.merge(self._statistics, then, statistics)

    def _stop(self, end: int, failure: str) -> None:
        self._stop_at = end if self._stop_at is None else min(self._stop_at, end)
        self.failure = self.failure or failure
        if failure:
            self.queue.close()

    def _is_due(self, request: Request) -> bool:
        if self.queue.has_batch:
            return self.queue.is_within_bound and self._waiting[0] == request.worker
        # A worker that has reached its end stays, to take over the batch of a lost one.
        return request.end is None or self.is_finished

    def _reply(self, worker: int) -> Reply:
        queue = self.queue
        batch = None
        arrays: Sequence[np.ndarray] = ()
        if queue.has_batch:
            batch = queue.take(worker)
            arrays = self._sent[worker] = (self._optimizer.weights, *self._statistics)
        return Reply(batch, queue.unfinished, self._stop_at, self.failure, arrays)

    def _serve(self, connection: Connection) -> None:
        try:
            while True:
                request = connection.receive(Request)
                reply = self.answer(request)
                connection.send(reply)
                if request.end is not None and reply.batch is None:
                    return
        except Exception as error:
            with self._changed:
                self._error = self._error or error
                self._changed.notify_all()
