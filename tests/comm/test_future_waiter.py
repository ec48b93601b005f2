"""A graph waits for another thread's future, whatever became of earlier ones."""

import threading
from concurrent.futures import Future

import pytest
import tensorflow as tf

from tfdist.comm.future_waiter import FutureWaiter


def assert_waits(waiter, future, *events):
    """Runs some functions in turn on other threads, of which the last must end the wait."""

    def start():
        for number, event in enumerate(events, 1):
            threading.Timer(0.2 * number, event).start()
        return future

    tf.function(lambda: waiter.wait_for(start, []), autograph=False)()
    assert future.done()


def test_a_failure_ends_the_wait():
    future = Future()
    assert_waits(FutureWaiter(), future, lambda: future.set_exception(ConnectionError()))


@pytest.mark.slow(except_for=["False"])
@pytest.mark.parametrize("ends_before_the_next_step", [True, False])
def test_the_future_of_an_aborted_step_ends_no_later_wait(ends_before_the_next_step):
    waiter = FutureWaiter()
    abandoned = Future()
    waiter._watch(abandoned)
    future = Future()
    events = [lambda: abandoned.set_result(0), lambda: future.set_result(0)]
    if ends_before_the_next_step:
        events.pop(0)()
    assert_waits(waiter, future, *events)
