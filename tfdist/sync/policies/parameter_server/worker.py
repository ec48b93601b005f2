"""One rank's part of an asynchronous epoch."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.learning_rate import count_updates, count_variable
from tfdist._compat.variables import write_number
from tfdist.errors import UnsupportedError
from tfdist.sync.policies.parameter_server.layout import Layout
from tfdist.sync.policies.parameter_server.messages import Reply, Request
from tfdist.sync.policies.parameter_server.rates import current_rate, Rate


class Worker:
    """Reads all batches of an epoch, and trains on those that the server gives it.

    Args:
        name: The rank that this process had when the job started.
        model: The model of `fit`.
        layout: The model's variables that are exchanged with the server.
        compute: Runs the step on a batch, and returns the packed gradient.
        ask: Sends a request to the server, and returns its reply.
    """

    def __init__(
        self,
        name: int,
        model: keras.Model,
        layout: Layout,
        compute: Callable[[object], Sequence[np.ndarray]],
        ask: Callable[[Request], Reply],
    ) -> None:
        self._name = name
        self._model = model
        self._layout = layout
        self._compute = compute
        self._ask = ask
        self._first_update = count_updates(model.optimizer)
        self._num_read = 0
        self._end: int | None = None
        self._stops = False
        self._reply = Reply()
        self._checksum = b""
        # The batches that have been read, and that this rank may yet have to train on.
        self._batches: dict[int, object] = {}
        self._rates: list[Rate] = []
        self._first_rate = 0

    def read(self, batch: object) -> None:
        """Stores the epoch's next batch, and trains on the batches that the server assigns.

        Returns when the server assigns a batch that this rank has not read yet, or has none left.
        """
        self._batches[self._num_read] = batch
        self._rates.append(current_rate(self._model))
        self._num_read += 1
        if self._num_read == 1:
            self._exchange()
        self._train()

        # Callbacks that count updates must give a batch the same rate on all ranks.
        write_number(count_variable(self._model.optimizer), self._first_update + self._num_read)
        if self._reply.stop_at is not None and self._num_read >= self._reply.stop_at:
            self._model.stop_training = True

    def finish(self) -> None:
        """Tells the server that no batch follows, and returns when the epoch is over."""
        self._end = self._num_read
        self._stops = bool(self._model.stop_training)
        self._exchange()
        self._train()

    def farewell(self, failure: str) -> Request:
        """Returns the request that reports this rank's failure, and stops the epoch."""
        return Request(self._name, end=self._num_read, stops=True, failure=failure)

    def _train(self) -> None:
        while self._reply.batch is not None and self._reply.batch < self._num_read:
            if self._layout.checksum() != self._checksum:
                raise UnsupportedError(
                    "With `Asynchronous`, the server holds the weights and metrics during an "
                    "epoch, so a callback cannot change or reset them between batches. Use a "
                    "constraint, or do it in `on_epoch_begin` or `on_epoch_end`.",
                    batch=self._reply.batch,
                )
            gradient = self._compute(self._batches[self._reply.batch])
            self._exchange([*self._layout.statistics.local(), *gradient])
        self._batches = {
            number: batch
            for number, batch in self._batches.items()
            if number in self._reply.unfinished
        }

    def _exchange(self, arrays: Sequence[np.ndarray] = ()) -> None:
        request = Request(
            self._name, self._end, self._stops, "", self._first_rate, self._rates, arrays
        )
        reply = self._ask(request)
        self._first_rate = self._num_read
        self._rates = []
        if reply.arrays:
            self._layout.load(*reply.arrays)
            self._checksum = self._layout.checksum()
        self._reply = reply._replace(arrays=())
