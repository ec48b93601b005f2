"""Where the time of a step goes."""

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import tensorflow as tf


class StepClock:
    """Adds up what steps spend on their input and on other ranks, while an `Executor` has it.

    ```
    input   until the iterator has handed over the next batch
    wait    in the meetings, until all ranks are there
    wire    from the moment all values of a sum exist, to the moment the sum does: what computing did not hide
    ```
    """

    def __init__(self) -> None:
        self._waited_s = self._read_eagerly_s = self._step_waited_s = self._step_read_s = 0.0
        with tf.init_scope(), tf.device("CPU:0"):
            self._input_s, self._wire_s, self._idle_since_s, self._handed_bytes = (
                tf.Variable(0, trainable=False, dtype=dtype) for dtype in (tf.float64, tf.float64, tf.float64, tf.int64)
            )

    def begin_step(self) -> None:
        """Forgets what was waited for since the last step: ranks also meet for callbacks, and when epochs begin and end."""
        self._step_waited_s = self._step_read_s = 0.0

    def end_step(self) -> None:
        """Counts what was waited for since `begin_step`."""
        self._waited_s += self._step_waited_s
        self._read_eagerly_s += self._step_read_s

    def read(self) -> tuple[float, float, float, int]:
        """Seconds of input, of waiting, and of the wire, and bytes handed to the engine, since the start."""
        input_s = self._read_eagerly_s + float(self._input_s.numpy())
        return input_s, self._waited_s, float(self._wire_s.numpy()), int(self._handed_bytes.numpy())

    def reading(self, next_batch: Callable[[], Any]) -> Any:
        """Counts what an iterator takes for its next batch, in a graph or, as Keras 3 reads, eagerly."""
        if tf.executing_eagerly():
            begun_s = time.perf_counter()
            batch = next_batch()
            self._step_read_s += time.perf_counter() - begun_s
            return batch
        with tf.device("CPU:0"):
            start_s = tf.timestamp()
        with tf.control_dependencies([start_s]):
            batch = next_batch()
        tensors = [part for part in tf.nest.flatten(batch, expand_composites=True) if part is not None]
        with tf.device("CPU:0"), tf.control_dependencies(tensors):
            self._input_s.assign_add(tf.timestamp() - start_s)
        return batch

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Counts a meeting."""
        start_s = time.perf_counter()
        try:
            yield
        finally:
            self._step_waited_s += time.perf_counter() - start_s

    def sending(self, values: Sequence[Any], send: Callable[[], Any]) -> Any:
        """Counts what `send` does with values, in a graph; compressed, the engine sends less, and in several rounds more."""
        with tf.device("CPU:0"), tf.control_dependencies(list(values)):
            start_s = tf.timestamp()
        results = send()
        with tf.device("CPU:0"), tf.control_dependencies(tf.nest.flatten(results)):
            # Sums overlap: the time of the wire is counted once.
            end_s = tf.timestamp()
            spent_s = end_s - tf.maximum(start_s, self._idle_since_s.read_value())
            self._wire_s.assign_add(tf.maximum(spent_s, tf.zeros_like(spent_s)))
            self._idle_since_s.assign(end_s)
            sizes = [tf.size(value, tf.int64) * np.int64(value.dtype.size) for value in values]
            self._handed_bytes.assign_add(tf.add_n(sizes))
        return results
