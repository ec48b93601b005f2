"""Logs what `fit` is doing when its first step is slow to come."""

from __future__ import annotations

import contextlib
import contextvars
import logging
import os
import threading
import time
from collections.abc import Iterator

from tfdist._compat.keras_version import keras
from tfdist.cluster.launch import timeout_s
from tfdist.cluster.notice import notice

_log = logging.getLogger(__name__)
PROGRESS_AFTER = "TFDIST_PROGRESS_AFTER_S"
_DEFAULT_DELAY_S = 10


class StartProgress:
    """Logs the phase of a starting `fit` after a delay, and whenever the elapsed time has doubled.

    A separate thread logs, since the main thread may be in one long call into TensorFlow, such as
    compiling.
    """

    def __init__(self, delay_s: float) -> None:
        self.phase = "preparing the input and comparing the ranks"
        self._delay_s = delay_s
        self._start_s = time.monotonic()
        self._has_reported = False
        self._has_finished = False
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True, name="tfdist-progress")

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join()

    def begin_callbacks(self) -> None:
        self.phase = "running callbacks and opening the input"

    def begin_step(self, model: keras.Model) -> None:
        action = "compiling and running" if getattr(model, "jit_compile", False) else "running"
        self.phase = f"{action} the first step"

    def finish(self) -> None:
        """Stops, and logs the total time if a phase was logged; a later call does nothing."""
        if self._has_finished:
            return
        self._has_finished = True
        self.stop()
        if self._has_reported:
            notice(_log, "Training has started after %.0f s.", self._elapsed_s())

    def _elapsed_s(self) -> float:
        return time.monotonic() - self._start_s

    def _run(self) -> None:
        wait_s = self._delay_s
        while not self._stopped.wait(wait_s):
            self._has_reported = True
            wait_s = self._elapsed_s()
            notice(_log, "Starting to train, %.0f s so far: %s.", wait_s, self.phase)


_current: contextvars.ContextVar[StartProgress | None] = contextvars.ContextVar(
    "tfdist_start_progress", default=None
)


@contextlib.contextmanager
def reporting_start(*, is_chief: bool) -> Iterator[StartProgress | None]:
    """Reports the progress of the enclosed `fit` on the chief, until its first step has ended."""
    # Every rank reads it, so that all refuse an invalid value.
    delay_s = timeout_s(os.environ, PROGRESS_AFTER, _DEFAULT_DELAY_S)
    if not delay_s or not is_chief:
        yield None
        return
    progress = StartProgress(min(delay_s, threading.TIMEOUT_MAX))
    progress.start()
    token = _current.set(progress)
    try:
        yield progress
    finally:
        _current.reset(token)
        progress.stop()


@contextlib.contextmanager
def start_phase(phase: str) -> Iterator[None]:
    """Names what the enclosed code does, in case that it delays the first step of a `fit`."""
    progress = _current.get()
    if progress is None:
        yield
        return
    outer = progress.phase
    progress.phase = phase
    try:
        yield
    finally:
        progress.phase = outer
