"""Signals, locks and the end of the script, while an iterator is being destroyed."""

import signal
import subprocess
import sys
import threading
import time

import pytest

from tfdist.data.datasets import iterator_cleanup


class Iterator:
    def __init__(self, resource):
        self.resource = resource


class SlowResource:
    """Signals the main thread from its destructor, which lasts until the handler has run."""

    def __init__(self, number, handled):
        self.number = number
        self.handled = handled

    def __del__(self):
        signal.pthread_kill(threading.main_thread().ident, self.number)
        self.handled.wait(10)


def drop_iterator_and_continue(number, handled):
    iterator_cleanup.destroy_in_background(Iterator(SlowResource(number, handled)))
    time.sleep(10)


@pytest.mark.parametrize(
    ("number", "error"),
    [
        (signal.SIGINT, KeyboardInterrupt()),
        (signal.SIGINT, SystemExit(3)),
        (signal.SIGTERM, SystemExit(4)),
    ],
)
def test_the_handler_runs_once_and_its_exception_reaches_the_script(number, error, monkeypatch):
    monkeypatch.setattr(iterator_cleanup, "_WAIT_S", 10)
    handled = threading.Event()
    received = []

    def handler(number, frame):
        received.append(number)
        handled.set()
        raise error

    previous = signal.signal(number, handler)
    sigio_handler = signal.getsignal(signal.SIGIO)
    try:
        with pytest.raises(type(error)) as raised:
            drop_iterator_and_continue(number, handled)
        assert raised.value is error
        assert received == [number]
        assert signal.getsignal(signal.SIGIO) is sigio_handler
    finally:
        signal.signal(number, previous)


def run_after_ignored_exit(code):
    """Runs code in a process whose finalizer has just caught `SystemExit(3)`."""
    start = f"""
import runpy, signal, threading, time
module = runpy.run_path({iterator_cleanup.__file__!r})
reraise = module["_reraise_after_finalizer"]
reraise.__globals__["_RERAISE_DELAY_S"] = 1
reraise(SystemExit(3))
"""
    command = [sys.executable, "-c", start + code]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def test_the_script_may_replace_its_sigint_handler_in_the_meantime():
    result = run_after_ignored_exit("signal.signal(signal.SIGINT, signal.SIG_DFL); time.sleep(10)")
    assert result.returncode == 3, result.stderr


def test_a_script_that_has_ended_still_waits_for_its_threads():
    result = run_after_ignored_exit("threading.Timer(2, print, ['saved']).start()")
    assert (result.stdout, result.stderr) == ("saved\n", "")


def output_with_an_iterator(code):
    """Runs code in a process in which `held` has the only reference to a slow iterator."""
    start = f"""
import atexit, contextlib, os, runpy, threading, time, weakref

class Resource:
    def __del__(self):
        time.sleep(1)
        os.write(1, b"destroyed")

class Iterator:
    def __init__(self):
        self.resource = Resource()

held, late = [Iterator()], []
weakref.finalize(Iterator, int)  # registers weakref's exit handler, which then runs last
atexit.register(late.clear)
runpy.run_path({iterator_cleanup.__file__!r})["destroy_in_background"](held[0])
"""
    return subprocess.check_output([sys.executable, "-c", start + code], timeout=20)


def test_a_collection_within_threading_does_not_deadlock_and_the_exit_waits():
    # Before Python 3.13, `join` allocates under this lock, which can start a garbage collection.
    code = 'with getattr(threading, "_shutdown_locks_lock", contextlib.nullcontext()): held.clear()'
    assert output_with_an_iterator(code) == b"destroyed"


def test_the_exit_waits_for_an_iterator_that_a_later_handler_drops():
    assert output_with_an_iterator("late.append(held.pop())") == b"destroyed"
