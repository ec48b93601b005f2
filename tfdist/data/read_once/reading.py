"""One pass over Python input, on a rank that reads it."""

from __future__ import annotations

from collections.abc import Callable

import tensorflow as tf


class Pass:
    """Reads batches in order. After the end or an error, it reads nothing more.

    Attributes:
        position: The number of batches that `read` has returned.
        watchers: Functions that are called with each result of `read`. They may raise an error.
    """

    def __init__(self, iterator: tf.data.Iterator) -> None:
        self._iterator = iterator
        self._ahead: list[object] = []  # a batch, None or an error
        self._has_ended = False
        self.position = 0
        self.watchers: list[Callable[[object], None]] = []

    def peek(self) -> object:
        """Returns the next batch without consuming it.

        Returns None at the end of the data, and also if reading has failed. The next `read` then
        raises the error.
        """
        if not self._ahead:
            try:
                self._ahead.append(self._next())
            except tf.errors.OpError as error:
                self._ahead.append(error.with_traceback(None))
        return None if isinstance(self._ahead[0], Exception) else self._ahead[0]

    def read(self) -> object:
        """Returns the next batch; None at the end."""
        self.peek()
        batch = self._ahead.pop()
        self._has_ended = batch is None or isinstance(batch, Exception)
        if isinstance(batch, Exception):
            raise batch
        if batch is not None:
            self.position += 1
        for watch in self.watchers:
            watch(batch)
        return batch

    def skip_to(self, position: int) -> None:
        """Reads and drops batches, up to a position or the end."""
        while self.position < position and self.read() is not None:
            pass

    def _next(self) -> object:
        if self._has_ended:
            return None
        # On GPUs, the error by which `get_next` reports the end could also fail a running step.
        with tf.device("CPU:0"):
            optional = self._iterator.get_next_as_optional()
            return optional.get_value() if optional.has_value() else None
