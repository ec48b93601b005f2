"""Destroys tf.data iterators without stalling the training loop."""

import atexit
import signal
import threading
import time
import weakref
from collections.abc import Callable
from types import FrameType

_THREAD_NAME = "tfdist-drop-iterator"
_WAIT_S = 0.01
_EXIT_TIMEOUT_S = 120.0  # the autotuner sleeps for up to a minute
_RERAISE_DELAY_S = 0.1
# Not SIGINT, whose handler the script or `DeferredCtrlC` may replace during the delay.
_RERAISE_SIGNAL = signal.SIGIO
_is_exiting = threading.Event()


def destroy_in_background(destroy: Callable[[], None]) -> None:
    """Calls `destroy`, which drops the last references to an iterator, in a separate thread.

    Destroying an iterator waits for tf.data's autotuner, which may miss the signal to end
    (TensorFlow 2.22). It then sleeps on, for up to as long as the iterator has existed. Keras drops
    an iterator after each epoch, so the training thread, and all ranks with it, would wait for
    seconds.
    """
    if _is_exiting.is_set():
        destroy()
        return
    # Use a daemon thread: starting any other takes a lock that the interrupted code may hold.
    thread = threading.Thread(target=destroy, name=_THREAD_NAME, daemon=True)
    try:
        thread.start()
    except RuntimeError:  # Python 3.12 starts no thread once the script has ended
        destroy()
    else:
        thread.join(_WAIT_S)


def destroy_when_collected(owner: object, destroy: Callable[[], None]) -> None:
    """Passes `destroy` to `destroy_in_background` once `owner` is garbage collected.

    `destroy` must refer neither to `owner` nor to its `__dict__`. Early releases of Python 3.13
    corrupt memory if a `__dict__` is used after its object has been collected.
    """
    weakref.finalize(owner, _finalize, destroy).atexit = False


def wait_until_destroyed(timeout_s: float) -> None:
    """Waits for the iterators that are being destroyed, for at most that time in all."""
    deadline_s = time.monotonic() + timeout_s
    for thread in threading.enumerate():
        if thread.name == _THREAD_NAME and thread.is_alive():
            thread.join(max(0.0, deadline_s - time.monotonic()))


@atexit.register
def _wait_at_exit() -> None:
    # A daemon thread that is still inside TensorFlow would abort the exiting process.
    _is_exiting.set()
    wait_until_destroyed(_EXIT_TIMEOUT_S)


def _finalize(destroy: Callable[[], None]) -> None:
    try:
        destroy_in_background(destroy)
    except (KeyboardInterrupt, SystemExit) as error:
        _reraise_after_finalizer(error)


def _reraise_after_finalizer(error: BaseException) -> None:
    """Raises a signal handler's exception again later, since Python ignores it in a finalizer.

    Only a signal can interrupt the main thread, so a timer sends one. It is a different signal from
    the first, so the script's handler does not run twice.
    """

    def reraise(number: int, frame: FrameType | None) -> None:
        signal.signal(_RERAISE_SIGNAL, previous)
        # Once the script has ended, an exception would stop Python from joining its threads.
        if threading.main_thread().is_alive():
            raise error

    previous = signal.signal(_RERAISE_SIGNAL, reraise)
    arguments = (threading.get_ident(), _RERAISE_SIGNAL)
    timer = threading.Timer(_RERAISE_DELAY_S, signal.pthread_kill, arguments)
    timer.daemon = True  # see `destroy_in_background`
    timer.start()
