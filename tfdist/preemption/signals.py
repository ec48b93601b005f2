"""Defers the signals that announce a preemption until training has stopped."""

import atexit
import os
import signal
import threading
from collections.abc import Callable
from types import FrameType

_SIGNALS = (signal.SIGTERM, signal.SIGUSR1)


class DeferredSignals:
    """Records SIGTERM and SIGUSR1.

    The script's own handlers run only in `release`, since one that exits would prevent the
    checkpoint.
    """

    def __init__(self, on_signal: Callable[[], None]) -> None:
        self.received: dict[int, FrameType | None] = {}
        self._on_signal = on_signal
        self._pid = os.getpid()
        self._previous: dict[int, Callable[[int, FrameType | None], object] | int] = {}

    def install(self, *, over_handlers: bool) -> None:
        """Takes over the signals that would kill the process; may be called repeatedly.

        With `over_handlers`, it also takes over those that the script handles.
        """
        if threading.current_thread() is not threading.main_thread():  # Python allows no other
            return
        for number in _SIGNALS:
            handler = signal.getsignal(number)
            if handler is signal.SIG_DFL or (
                over_handlers and callable(handler) and handler != self._record
            ):
                self._previous[number] = handler
                signal.signal(number, self._record)

    def release(self) -> None:
        """Calls the script's handlers for the signals that were received, and restores them."""
        try:
            for number, frame in list(self.received.items()):
                handler = self._previous[number]
                if callable(handler):
                    handler(number, frame)
        finally:
            for number, handler in self._previous.items():
                if signal.getsignal(number) == self._record:
                    signal.signal(number, handler)

    def ignore_at_exit(self) -> None:
        """Keeps a signal that reaches this rank late from replacing its exit code."""
        for number in self._previous:
            atexit.register(signal.signal, number, signal.SIG_IGN)

    def _record(self, number: int, frame: FrameType | None) -> None:
        if os.getpid() != self._pid:  # a forked worker of the input pipeline
            signal.signal(number, self._previous[number])
            signal.raise_signal(number)
            return
        self.received[number] = frame
        self._on_signal()
