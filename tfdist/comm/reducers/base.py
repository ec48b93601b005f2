"""The bucket reducer interface."""

import abc
from collections.abc import Callable, Generator, Sequence
from typing import Any, NamedTuple, TypeVar

import tensorflow as tf

from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.tensors import Copies, size_bytes

_Result = TypeVar("_Result")
_WORTH_COMPRESSING_BYTES = 16 * 2**10  # a smaller message is bound by latency, not by bandwidth


class Message(NamedTuple):
    """A collective that a bucket yields to the executor.

    Args:
        send: Runs the collective, given a name that is equal on all ranks.
        ready: A tensor that is computed by the time the message can be sent; None if later buckets
            need not wait for this message.
        is_started: Whether it is already in flight, so that `send` only waits for the result.
        in_order: Whether it must follow all earlier messages, even if the backend needs no order.
        is_within_host: Whether it is the step of a hierarchy that stays within each host.
    """

    send: Callable[[str], object]
    ready: tf.Tensor | None = None
    is_started: bool = False
    in_order: bool = False
    is_within_host: bool = False


Steps = Generator[Message, Any, list[tf.Tensor]]
FlatSteps = Generator[Message, tf.Tensor, tf.Tensor]
"""The messages of a reducer that returns one flat tensor."""


class BucketReducer(abc.ABC):
    """An algorithm that all-reduces a bucket of tensors.

    It is a generator, so that the executor can order the messages of all ranks, and work on one
    bucket while another is in flight:

    ```
    steps = reducer.steps(values)
    message = next(steps)                  the executor sends it in its turn
    message = steps.send(result)           ... until the generator returns the sums
    ```

    Attributes:
        start_step: The first step in which the reducer is used; earlier gradients are all-reduced
            exactly.
        is_low_rank: Whether its messages are small for any bucket, and its sums hold parts of
            earlier steps.
        crosses_hosts_once: Whether a bucket takes at most one message between hosts, and keeps no
            residuals. On devices, such buckets are large, and each is finished before the next.
    """

    start_step = 0
    is_low_rank = False
    crosses_hosts_once = True

    @abc.abstractmethod
    def steps(self, values: list[Copies], state: ReducerState | None = None) -> Steps:
        """Yields the messages, and returns the sum of each value over all copies of all ranks.

        Args:
            values: Each value's copies on this rank's devices; all of one dtype out of the
                backend's `sum_dtypes`.
            state: This bucket's variables, for reducers that keep residuals from step to step.
        """

    def only_steps(self, values: list[Copies]) -> Steps:
        """Reduces the only bucket of an all-reduce, with which nothing can overlap."""
        return self.steps(values)


def next_message(steps: Steps, reply: object) -> tuple[Message | None, list[tf.Tensor]]:
    """Passes a reply to a bucket's generator, and returns the next message and the results.

    That is `(message, [])` while the bucket has more messages, and `(None, results)` at its end.
    """
    try:
        return steps.send(reply), []
    except StopIteration as end:
        return None, end.value


def run_steps(
    steps: Generator[Message, tf.Tensor, _Result],
    send: Callable[[Callable[[str], tf.Tensor]], tf.Tensor],
) -> _Result:
    """Runs each message of one generator through `send`, and returns the generator's result.

    Use it where there are no other buckets to interleave.
    """
    reply = None
    while True:
        try:
            message = steps.send(reply)
        except StopIteration as end:
            return end.value
        reply = send(message.send)


def when_due(
    reducer: BucketReducer,
    state: ReducerState | None,
    reduce: Callable[[ReducerState | None], list[tf.Tensor]],
) -> list[tf.Tensor]:
    """Calls `reduce` with the state from the reducer's `start_step` on, and with None before."""
    if state is None or not reducer.start_step:
        return reduce(state)
    with tf.device("CPU:0"):
        step = state.variable("steps", lambda: tf.zeros([], tf.int64)).assign_add(1)
        is_due = step > reducer.start_step
    return tf.nest.flatten(tf.cond(is_due, lambda: reduce(state), lambda: reduce(None)))


def is_worth_compressing(tensors: Sequence[tf.Tensor]) -> bool:
    """Returns whether a bucket is float32, has static shapes, and is large enough to compress."""
    return (
        tensors[0].dtype == tf.float32
        and are_known(tensors)
        and sum(map(size_bytes, tensors)) >= _WORTH_COMPRESSING_BYTES
    )


def are_known(tensors: Sequence[tf.Tensor]) -> bool:
    """Returns whether all shapes are static."""
    return all(tensor.shape.is_fully_defined() for tensor in tensors)


def sum_copies(values: list[Copies]) -> list[tf.Tensor]:
    """Adds up the copies of each value, on the device of the first."""
    sums = []
    for copies in values:
        with tf.device(copies[0].device):
            sums.append(tf.add_n(copies) if len(copies) > 1 else copies[0])
    return sums
