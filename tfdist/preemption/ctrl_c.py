"""Defers SIGINT until all ranks have finished the same step."""

import contextlib
import dataclasses
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from types import FrameType
from typing import TypeAlias

from tfdist.comm.coordinator import Coordinator

_Handler: TypeAlias = Callable[[int, FrameType | None], object]
# A signal has five seconds to reach all ranks, which may take an ssh login.
_NUM_POLLS = 100
_POLL_S = 0.05


class DeferredCtrlC:
    """Runs the script's SIGINT handler, or Python's, on all ranks between the same two steps.

    If the handler ran as soon as the signal arrived, it would interrupt a collective on some ranks
    only. A second SIGINT is not deferred.
    """

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._pid = os.getpid()
        self._defers = False
        self._shared_error: BaseException | None = None

    @contextlib.contextmanager
    def deferring(self) -> Iterator[None]:
        """Spans a Keras method; a signal that is still pending at its end is delivered there."""
        self._coordinator.were_all_interrupted = False
        self._defers = True
        try:
            yield
        finally:
            self._defers = False
            self._shared_error = None
            handler = signal.getsignal(signal.SIGINT)
            if isinstance(handler, _Recorder) and handler.owner is self:
                signal.signal(signal.SIGINT, handler.replaced)
            self._coordinator.is_any_interrupted = False
            if self._coordinator.is_interrupted:
                self._run_handler()

    def install(self) -> None:
        """Takes over SIGINT; call it again after callbacks may have set a handler."""
        if threading.current_thread() is not threading.main_thread():  # Python allows no other
            return
        handler = signal.getsignal(signal.SIGINT)
        if isinstance(handler, _Recorder):
            if handler.owner is self or handler.owner._defers:
                return
            # The script has saved it during an earlier method, and restored it afterwards.
            handler = handler.replaced
        if callable(handler):
            signal.signal(signal.SIGINT, _Recorder(self, handler))

    def defer(self) -> bool:
        """Records a signal for the next barrier; returns False if it must be handled at once."""
        if not self._defers or os.getpid() != self._pid:  # a forked worker of the input pipeline
            return False
        if self._coordinator.is_interrupted:
            self._coordinator.is_interrupted = False
            return False
        self._coordinator.is_interrupted = True
        return True

    def has_raised_on_all_ranks(self, error: BaseException) -> bool:
        """Returns whether `error` is the one that `deliver` has raised.

        All ranks have then raised at the same point, so collectives are still possible.
        """
        return error is self._shared_error

    def deliver(self, synchronize: Callable[[], None] = lambda: None) -> None:
        """Runs each rank's SIGINT handler, if the last barrier has reported a signal.

        If a handler raises, all ranks raise. `synchronize` runs before the handlers, which may save
        the model. Every rank must call this method, since it is a collective after a signal.
        """
        coordinator = self._coordinator
        if not coordinator.is_any_interrupted:
            return
        if not self._await_signal_on_all_ranks() and coordinator.is_elastic:
            # The signal was for single workers, without which the job continues.
            coordinator.is_any_interrupted = False
            if coordinator.is_interrupted:
                self._run_handler()
            return

        synchronize()
        error: BaseException | None = None
        try:
            self._run_handler()
        except BaseException as raised:
            error = raised
        if coordinator.barrier("finish handling Ctrl-C", int(error is not None)):
            coordinator.were_all_interrupted = True
            self._shared_error = error or KeyboardInterrupt()
            raise self._shared_error

    def _await_signal_on_all_ranks(self) -> bool:
        """Waits for late signals, which would otherwise interrupt the script while it saves.

        Returns whether all ranks have one. This is a collective: every rank must call it.
        """
        for _ in range(_NUM_POLLS):
            is_missing = not self._coordinator.is_interrupted
            if not self._coordinator.barrier("wait for Ctrl-C", int(is_missing)):
                return True
            time.sleep(_POLL_S)
        return False

    def _run_handler(self) -> None:
        defers = self._defers
        self._defers = False
        self._coordinator.is_interrupted = False
        try:
            handler = signal.getsignal(signal.SIGINT)
            if callable(handler):
                handler(signal.SIGINT, sys._getframe())
        finally:
            self._defers = defers


@dataclasses.dataclass(frozen=True)
class _Recorder:
    """A SIGINT handler that defers the signal if it can, and else calls the handler it replaced.

    It still works if a callback saves it and installs it again later.
    """

    owner: DeferredCtrlC
    replaced: _Handler

    @property
    def __wrapped__(self) -> object:
        """The script's handler, under the name by which Python's own wrappers expose theirs."""
        return self.replaced

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if not self.owner.defer():
            self.replaced(number, frame)
