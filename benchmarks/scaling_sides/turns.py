"""A worker's end of the connection to its `Job`."""

import os
import time
from collections.abc import Callable
from multiprocessing.connection import Client


class Turns:
    """Times the steps that the job asks for. The first turn ends with the first step."""

    def __init__(self, address: str) -> None:
        self._job = Client(address, "AF_UNIX")
        self._job.send(os.getpid())
        self._steps_left = 1
        self._stop_profiler: Callable[[], None] | None = None
        self.start_clock()

    def start_clock(self) -> None:
        self._start_s = time.monotonic()

    def before_step(self, synchronize: Callable[[], object] = lambda: None) -> None:
        """If the turn is over, reports its duration and waits for the next."""
        if not self._steps_left:
            synchronize()
            duration_s = time.monotonic() - self._start_s
            if self._stop_profiler:
                self._stop_profiler()
            self._job.send(duration_s)
            self._steps_left, start_s, profile_folder = self._job.recv()
            self._stop_profiler = start_profiler(profile_folder) if profile_folder else None
            time.sleep(max(0, start_s - time.monotonic()))
            self.start_clock()
        self._steps_left -= 1


def start_profiler(folder: str) -> Callable[[], None]:
    """Starts TensorFlow's profiler, and returns the function that stops it."""
    import tensorflow as tf

    tf.profiler.experimental.start(f"{folder}/{os.getpid()}")
    return tf.profiler.experimental.stop
