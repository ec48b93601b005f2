"""When iterators are destroyed, and what signals, locks and the script's end do meanwhile."""

import contextlib
import gc
import signal
import subprocess
import sys
import threading
import time
import weakref

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tfdist.data.datasets import iterator_cleanup
from tfdist.data.datasets.iterator import RankIterator


class Iterator:
    def __init__(self, resource):
        self.resources = [resource]
        iterator_cleanup.destroy_when_collected(self, self.resources.clear)


class SlowResource:
    """Signals the main thread from its destructor, which lasts until the handler has run."""

    def __init__(self, number, handled):
        self.number = number
        self.handled = handled

    def __del__(self):
        signal.pthread_kill(threading.main_thread().ident, self.number)
        self.handled.wait(10)


def drop_iterator_and_continue(number, handled):
    Iterator(SlowResource(number, handled))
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
        self.resources = [Resource()]

held, late = [Iterator()], []
weakref.finalize(Iterator, int)  # registers weakref's exit handler, which then runs last
atexit.register(late.clear)
module = runpy.run_path({iterator_cleanup.__file__!r})
module["destroy_when_collected"](held[0], held[0].resources.clear)
"""
    return subprocess.check_output([sys.executable, "-c", start + code], timeout=20)


def test_a_collection_within_threading_does_not_deadlock_and_the_exit_waits():
    # Before Python 3.13, `join` allocates under this lock, which can start a garbage collection.
    code = 'with getattr(threading, "_shutdown_locks_lock", contextlib.nullcontext()): held.clear()'
    assert output_with_an_iterator(code) == b"destroyed"


def test_the_exit_waits_for_an_iterator_that_a_later_handler_drops():
    assert output_with_an_iterator("late.append(held.pop())") == b"destroyed"


def test_an_iterator_that_an_earlier_exit_handler_drops_is_destroyed():
    # Python 3.12.0 to 3.12.2 start no thread in such a handler.
    assert output_with_an_iterator("atexit.register(held.clear)") == b"destroyed"


@pytest.mark.essential
def test_nothing_keeps_the_attributes_of_an_iterator_beyond_its_life():
    # Python 3.13.0 to 3.13.5 corrupt memory when such a dictionary is used.
    strategy = tfdist.HierarchicalStrategy(["CPU:0"])
    iterator = iter(strategy.experimental_distribute_dataset(tf.data.Dataset.range(8).batch(4)))
    assert [holder for holder in gc.get_referrers(vars(iterator)) if holder is not iterator] == []


def fail(batch, logs):
    raise KeyError


def fit_and_see_iterators_end(*, shard_input):
    """Ends `fit` in each way, and checks without a garbage collection that no input runs on."""
    tfdist.distribute(shard_input=shard_input)
    x = np.ones((32, 2), "float32")
    data = tf.data.Dataset.from_tensor_slices((x, x)).batch(4)
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(2)])
    model.compile("sgd", "mse")
    resources = []
    close_when_collected = RankIterator.close_when_collected

    def record(iterator):
        resources.append(weakref.ref(iterator._iterator._iterator_resource))
        close_when_collected(iterator)

    def stop(batch, logs):
        model.stop_training = True

    RankIterator.close_when_collected = record
    gc.disable()
    for name, hook in [
        ("on_train_batch_end", fail),
        ("on_test_batch_end", fail),
        ("on_train_batch_end", stop),
    ]:
        callback = keras.callbacks.Callback()
        setattr(callback, name, hook)
        resources.clear()
        with pytest.raises(KeyError) if hook is fail else contextlib.nullcontext():
            model.fit(data, validation_data=data, shuffle=False, verbose=0, callbacks=[callback])
        iterator_cleanup.wait_until_destroyed(60)
        assert resources
        assert [resource() for resource in resources] == [None] * len(resources), name


@pytest.mark.essential
@pytest.mark.every_stack
@on_ranks(Layout(processes=2, launcher="tensorflow"))
def test_a_fit_that_ends_early_leaves_no_iterator_behind():
    fit_and_see_iterators_end(shard_input=False)


@pytest.mark.slow
@on_ranks(Layout(processes=2, launcher="tensorflow"))
def test_a_fit_that_ends_early_leaves_no_split_iterator_behind():
    fit_and_see_iterators_end(shard_input=True)
