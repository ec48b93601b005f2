"""The step clock, which splits the time of a step into input, waiting and communication."""

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, TypeVar

import numpy as np
import tensorflow as tf

from tfdist.comm.tensors import host_variable
from tfdist.xla.scopes import outside_xla

_Result = TypeVar("_Result")


class GraphTotals(NamedTuple):
    """Running totals that are measured within graphs. Bytes count as passed to the backend."""

    input_s: float
    wire_s: float
    sent_bytes: int


class StepClock:
    """The time that steps spend on input and on other ranks, while set on an `Executor`.

    ```
    input   until the iterator has returned the next batch
    wait    in barriers, until all ranks have arrived
    wire    from when all inputs of a collective exist until its result does:
            the part that computation did not hide
    ```

    Attributes:
        waited_s: The total time in barriers, also outside of steps.
        read_eagerly_s: The total time of input that was read outside of a graph, as in Keras 3.
    """

    def __init__(self) -> None:
        self.waited_s = 0.0
        self.read_eagerly_s = 0.0
        self._reads_in_graph = False
        self._input_s = host_variable(0, tf.float64)
        self._wire_s = host_variable(0, tf.float64)
        self._idle_since_s = host_variable(0, tf.float64)
        self._sent_bytes = host_variable(0, tf.int64)

    @property
    def input_s(self) -> float:
        """The total seconds of input."""
        in_graph_s = float(self._input_s.numpy()) if self._reads_in_graph else 0.0
        return self.read_eagerly_s + in_graph_s

    def read(self) -> GraphTotals:
        """Returns what graphs have measured; too slow to call in every step."""
        return GraphTotals(
            float(self._input_s.numpy()), float(self._wire_s.numpy()), int(self._sent_bytes.numpy())
        )

    def reading(self, next_batch: Callable[[], _Result]) -> _Result:
        """Times the reading of a batch, in a graph or, as in Keras 3, eagerly."""
        if tf.executing_eagerly():
            start_s = time.perf_counter()
            batch = next_batch()
            self.read_eagerly_s += time.perf_counter() - start_s
            return batch
        self._reads_in_graph = True
        with tf.device("CPU:0"):
            start_s = tf.timestamp()
        with tf.control_dependencies([start_s]):
            batch = next_batch()
        tensors = [
            part for part in tf.nest.flatten(batch, expand_composites=True) if part is not None
        ]
        with tf.device("CPU:0"), tf.control_dependencies(tensors):
            self._input_s.assign_add(tf.timestamp() - start_s)
        return batch

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Times a barrier."""
        start_s = time.perf_counter()
        try:
            yield
        finally:
            self.waited_s += time.perf_counter() - start_s

    def sending(self, values: Sequence[tf.Tensor], send: Callable[[], _Result]) -> _Result:
        """Times a collective in a graph, and counts its input bytes.

        Compression sends fewer bytes than that, and several rounds send more.
        """
        with tf.device("CPU:0"), outside_xla(), tf.control_dependencies(list(values)):
            start_s = tf.timestamp()
        results = send()
        with tf.device("CPU:0"), outside_xla(), tf.control_dependencies(tf.nest.flatten(results)):
            # Collectives overlap; their common time is counted once.
            end_s = tf.timestamp()
            spent_s = end_s - tf.maximum(start_s, self._idle_since_s.read_value())
            self._wire_s.assign_add(tf.maximum(spent_s, tf.zeros_like(spent_s)))
            self._idle_since_s.assign(end_s)
            sizes = [tf.size(value, tf.int64) * np.int64(value.dtype.size) for value in values]
            self._sent_bytes.assign_add(tf.add_n(sizes))
        return results
