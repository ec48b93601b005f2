"""Logs what `fit` is doing when its first step is slow to come."""

from __future__ import annotations

import contextlib
import contextvars
import functools
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator

from tfdist._compat.keras_version import keras
from tfdist._compat.patches import Patch, patch
from tfdist.cluster.launch import timeout_s
from tfdist.cluster.notice import notice

_log = logging.getLogger(__name__)
PROGRESS_AFTER = "TFDIST_PROGRESS_AFTER_S"
_DEFAULT_DELAY_S = 10


class StartProgress:
    """Logs the phase of a starting `fit` after a delay, and whenever the elapsed time has doubled.

    A thread does so, since compiling is one long call into TensorFlow.
    """

    def __init__(self, delay_s: float) -> None:
        self.phase = "preparing the input and comparing the ranks"
        self._delay_s = delay_s
        self._start_s = time.monotonic()
        self._has_reported = False
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True, name="tfdist-progress")

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join()

    def finish(self) -> None:
        """Stops, and logs the total time if a phase was logged."""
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
def reporting_start(*, is_chief: bool) -> Iterator[None]:
    """Reports the progress of the enclosed `fit` on the chief, until its first step has ended."""
    # Every rank reads it, so that all refuse an invalid value.
    delay_s = timeout_s(os.environ, PROGRESS_AFTER, _DEFAULT_DELAY_S)
    if not delay_s or not is_chief:
        yield
        return
    progress = StartProgress(min(delay_s, threading.TIMEOUT_MAX))
    progress.start()
    token = _current.set(progress)
    try:
        yield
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


@patch("`fit` tells only its callbacks how far it is, and one more would slow down every step.")
def patch_start_progress(patch: Patch) -> None:
    """Follows `fit` to the end of its first step."""

    def before(name: str, action: Callable[[StartProgress, keras.Model], None]) -> None:
        method = getattr(keras.callbacks.CallbackList, name)

        @functools.wraps(method)
        def hook(self: keras.callbacks.CallbackList, *args: object, **kwargs: object) -> None:
            progress = _current.get()
            if progress is not None:
                action(progress, getattr(self, "model", None))
            method(self, *args, **kwargs)

        patch.set(keras.callbacks.CallbackList, name, hook)

    before("on_train_begin", _begin_callbacks)
    before("on_train_batch_begin", _begin_step)
    before("on_train_batch_end", _finish)
    before("on_epoch_end", _finish)  # a federated client may have no step


def _begin_callbacks(progress: StartProgress, _: keras.Model) -> None:
    progress.phase = "running callbacks and opening the input"


def _begin_step(progress: StartProgress, model: keras.Model) -> None:
    action = "compiling and running" if getattr(model, "jit_compile", False) else "running"
    progress.phase = f"{action} the first step"


def _finish(progress: StartProgress, _: keras.Model) -> None:
    _current.set(None)
    progress.finish()
