"""Rank 0 logs the phase of a `fit` whose first step is slow to come."""

import contextlib
import logging
import queue
import threading
import types

import keras
import numpy as np
import pytest

import tfdist
from tests.support.errors import refused
from tfdist.errors import InvalidArgumentError
from tfdist.integration.fit import start_progress
from tfdist.integration.fit.start_progress import PROGRESS_AFTER, reporting_start


class Clock:
    """Stands for the time, and for the event on which the reporting thread waits."""

    def __init__(self):
        self._now_s = 0
        self._is_set = False
        self._waits = queue.Queue()
        self._wakeups = queue.Queue()

    def monotonic(self):
        return self._now_s

    def wait(self, seconds):
        self._waits.put(seconds)
        return self._wakeups.get()

    def set(self):
        self._is_set = True
        self._wakeups.put(True)

    def advance(self, *_):
        """Lets the thread's wait time out, and returns once it waits again."""
        if not self._is_set:
            self._now_s += self._waits.get(timeout=60)
            self._wakeups.put(False)
            self._waits.put(self._waits.get(timeout=60))


@pytest.fixture
def clock(monkeypatch, caplog):
    clock = Clock()
    threads = types.SimpleNamespace(**vars(threading) | {"Event": lambda: clock})
    monkeypatch.delenv(PROGRESS_AFTER)
    monkeypatch.setattr(start_progress, "time", clock)
    monkeypatch.setattr(start_progress, "threading", threads)
    caplog.set_level(logging.INFO, start_progress.__name__)
    return clock


def messages(caplog):
    return [record.message for record in caplog.records if record.name == start_progress.__name__]


def is_reporting():
    return any(thread.name == "tfdist-progress" for thread in threading.enumerate())


def fit(on_trace=lambda: None, **hooks):
    class Model(keras.Sequential):
        def train_step(self, data):
            on_trace()
            return {}

    with tfdist.HierarchicalStrategy(["CPU:0"]).scope():
        model = Model([keras.Input((1,)), keras.layers.Dense(1)])
        model.compile("sgd", "mse", jit_compile=False)
    x = np.ones((4, 1))
    model.fit(x, x, batch_size=2, verbose=0, callbacks=[keras.callbacks.LambdaCallback(**hooks)])


def test_a_slow_start_logs_its_phases_until_the_first_step_ends(clock, caplog):
    fit(
        clock.advance,
        on_train_begin=clock.advance,
        on_train_batch_begin=lambda batch, logs: clock.advance(),
    )
    assert messages(caplog) == [
        "Starting to train, 10 s so far: running callbacks and opening the input.",
        "Starting to train, 20 s so far: running the first step.",
        "Starting to train, 40 s so far: tracing the step.",
        "Training has started after 40 s.",
    ]
    assert not is_reporting()


def test_a_fast_start_logs_nothing(clock, caplog):
    fit(on_train_batch_end=lambda batch, logs: clock.advance())
    assert not messages(caplog)


def test_an_error_ends_the_reports(clock, caplog):
    with contextlib.suppress(KeyError), reporting_start(is_chief=True):
        clock.advance()
        raise KeyError
    assert len(messages(caplog)) == 1
    assert not is_reporting()


@pytest.mark.parametrize(
    ("is_chief", "delay", "reports"), [(True, "5", True), (False, "5", False), (True, "0", False)]
)
def test_only_the_chief_reports_unless_disabled(clock, monkeypatch, is_chief, delay, reports):
    monkeypatch.setenv(PROGRESS_AFTER, delay)
    with reporting_start(is_chief=is_chief):
        assert is_reporting() == reports


def test_every_rank_refuses_an_invalid_delay(monkeypatch):
    monkeypatch.setenv(PROGRESS_AFTER, "soon")
    with refused(InvalidArgumentError, **{PROGRESS_AFTER: "soon"}), reporting_start(is_chief=False):
        pass
