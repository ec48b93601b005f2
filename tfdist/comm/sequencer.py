"""The sequencer: sends barriers and messages in one order on all ranks."""

import collections
import contextlib
from collections.abc import Callable
from typing import TypeVar

import numpy as np
import tensorflow as tf

from tfdist.comm.backends.backend import Backend
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.graph_state import distinct, graph_state
from tfdist.comm.reducers.base import Message, Steps
from tfdist.comm.step_clock import StepClock
from tfdist.comm.tensors import Copies, host_variable
from tfdist.errors import RankMismatchError
from tfdist.xla.scopes import outside_xla

_Result = TypeVar("_Result")


class Sequencer:
    """Runs barriers and messages, in a `tf.function` or eagerly, in one order on all ranks.

    ```
    token -> barrier -> token ... -> bucket 0 -> token -> bucket 1 -> token     a backend that needs an order
    token -> barrier -> token ... -> bucket 0, bucket 1                         one that matches by name
    ```

    A graph sends nothing before its barrier, so a rank that does something else, or has left, is detected before the others wait
    for it. Each `->` through the token, a variable, makes TensorFlow keep the program order, also between functions, loops and
    conditions, which it would otherwise run concurrently.

    Attributes:
        clock: Times what is traced while it is set.
        mismatch: The error that a barrier has raised, of which TensorFlow passes on only the text.
    """

    def __init__(self, backend: Backend, coordinator: Coordinator) -> None:
        self._backend, self._coordinator = backend, coordinator
        self.clock: StepClock | None = None
        self.mismatch: RankMismatchError | None = None
        if not backend.is_alone:
            self._token = host_variable(0, tf.int64)

    def barrier(
        self, purpose: Callable[[], str], value: int | tf.Tensor, fingerprint: int | tf.Tensor = 0, *, maximum: bool = False
    ) -> tf.Tensor:
        """Runs `Coordinator.barrier` before all else that this graph sends; returns the sum, or the maximum, as int64.

        `purpose` is called each time the barrier runs, not when it is traced.
        """
        if self._backend.is_alone:
            return tf.cast(value, tf.int64)

        def exchange(number: np.ndarray, checksum: np.ndarray) -> np.ndarray:
            with contextlib.nullcontext() if self.clock is None else self.clock.waiting():
                try:
                    if maximum:
                        return np.array(max(self._coordinator.gather(purpose(), int(number))), np.int64)
                    return np.array(self._coordinator.barrier(purpose(), int(number), int(checksum)), np.int64)
                except RankMismatchError as error:
                    self.mismatch = error
                    raise

        if tf.executing_eagerly():
            return tf.constant(exchange(np.asarray(value), np.asarray(fingerprint)))
        with tf.device("CPU:0"):
            numbers = [tf.cast(value, tf.int64), tf.cast(fingerprint, tf.int64)]
            total = self._in_order(lambda: tf.numpy_function(exchange, numbers, tf.int64, name="tfdist_barrier"))
        total.set_shape([])
        graph_state()["barrier"] = total
        return total

    def _timed(self, values: list[tf.Tensor], send: Callable[[], _Result]) -> _Result:
        if self.clock is None or tf.executing_eagerly() or "is_untimed" in graph_state():
            return send()
        return self.clock.sending(values, send)

    def _run(self, buckets: list[Steps], *, is_bounded: bool = False) -> list[list[tf.Tensor]]:
        """Interleaves the buckets: the first message of a new one, then the next message of each active one.

        If it `is_bounded`, a bucket is packed only once the last that is no longer active is unpacked, so that few are in memory.
        """
        sums: list[Copies] = [[] for _ in buckets]
        replies: dict[int, object] = {}
        in_flight: collections.deque[tuple[int, Message]] = collections.deque()
        gate = []  # precedes the first bucket, whose preparation may start to send if it is on the host
        if not tf.executing_eagerly() and self._backend is self._backend.host:
            with outside_xla():
                gate = [self._graph_barrier("reduce"), *([self._read_token()] if self._backend.in_order else [])]
        waiting, active, unpacked = list(range(len(buckets))), list[int](), list[object]()
        while waiting or active:
            active = waiting[:1] + active
            waiting = waiting[1:]
            for bucket in list(active):
                # Buckets are prepared in this order too, or the first one would wait for the work of others.
                reply = replies.pop(bucket, None)
                with tf.control_dependencies([] if is_bounded and reply is not None else gate + unpacked):
                    message, sums[bucket] = _next(buckets[bucket], reply)
                if message is None:
                    unpacked = [each for each in (reply, *sums[bucket]) if is_bounded and each is not None]
                    active.remove(bucket)
                    continue
                gate = gate if message.ready is None else [message.ready]
                if message.is_started:
                    in_flight.append((bucket, message))
                    active.remove(bucket)
                else:
                    replies[bucket] = self.send(message.send, "reduce", in_order=message.in_order)
        # Started messages are awaited last: a waiting thread is one less for the backward pass.
        while in_flight:
            bucket, message = in_flight.popleft()
            with tf.control_dependencies(gate):
                following, sums[bucket] = _next(buckets[bucket], self.send(message.send, "reduce"))
            if following is not None:
                gate = [following.ready]
                in_flight.append((bucket, following))
        return sums

    def send(self, send: Callable[[str], _Result], kind: str, *, in_order: bool = False) -> _Result:
        """Runs one collective after the graph's barrier, under a name that is equal on all ranks."""
        if tf.executing_eagerly():
            return send(f"tfdist.{kind}.eager")
        barrier, notes = self._graph_barrier(kind), graph_state()
        number = notes["sent"] = notes.get("sent", 0) + 1
        with tf.control_dependencies([barrier]), distinct(number), outside_xla():
            if in_order or self._backend.in_order:
                return self._in_order(lambda: send(f"tfdist.{kind}.{number}"))
            result = send(f"tfdist.{kind}.{number}")
        # A backend's operation may not be stateful: a rank that ignores its result would prune it, and the others would hang.
        with outside_xla():
            used = [tf.reshape(tensor, [-1])[:1] for tensor in tf.nest.flatten(result)]
        with outside_xla(), tf.device("CPU:0"):
            keep_alive = tf.raw_ops.Assert(condition=self._token.read_value() >= 0, data=used)
            # The next graph, or the next run of this one, may use the same names: its barrier must wait for this message.
            with tf.control_dependencies([keep_alive]):
                self._token.assign_add(1)
        return result

    def _graph_barrier(self, kind: str) -> tf.Tensor:
        if "barrier" not in graph_state():
            self.barrier(lambda: f"{kind} tensors outside of a step", 0)
        return graph_state()["barrier"]

    def _in_order(self, operation: Callable[[], _Result]) -> _Result:
        with outside_xla(), tf.control_dependencies([self._read_token()]):
            result = operation()
        with outside_xla(), tf.device("CPU:0"), tf.control_dependencies(tf.nest.flatten(result)):
            self._token.assign_add(1)
        return result

    def _read_token(self) -> tf.Tensor:
        with tf.device("CPU:0"):
            return self._token.read_value()


def _next(steps: Steps, reply: object) -> tuple[Message | None, list[tf.Tensor]]:
    """The next message of a bucket, or its results."""
    try:
        return steps.send(reply), []
    except StopIteration as end:
        return None, end.value
