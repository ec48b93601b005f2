"""The bucket reducer interface."""

import abc
from collections.abc import Callable, Generator
from typing import Any, NamedTuple

import tensorflow as tf

from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.tensors import Copies


class Message(NamedTuple):
    """A collective that a bucket yields to the executor.

    Args:
        send: Runs it, given a name that is equal on all ranks.
        ready: A tensor that exists once it can be sent; None if later buckets need not wait for it.
        is_started: Whether it is already in flight, so that `send` only waits for the result.
        in_order: Whether it must follow all earlier messages, even if the backend needs no order.
    """

    send: Callable[[str], object]
    ready: tf.Tensor | None = None
    is_started: bool = False
    in_order: bool = False


Steps = Generator[Message, Any, list[tf.Tensor]]


class BucketReducer(abc.ABC):
    """An algorithm that all-reduces a bucket of tensors.

    It is a generator, so that the executor can order the messages of all ranks, and work on one bucket while another is in flight:

    ```
    steps = reducer.steps(values)
    message = next(steps)                  the executor sends it in its turn
    message = steps.send(result)           ... until the generator returns the sums
    ```

    Attributes:
        start_step: The first step in which it is used; earlier gradients are all-reduced exactly.
        is_low_rank: Whether its messages are small for any bucket, and its sums hold parts of earlier steps.
    """

    start_step = 0
    is_low_rank = False

    @abc.abstractmethod
    def steps(self, values: list[Copies], state: ReducerState | None = None) -> Steps:
        """Yields the messages, and returns the sum of each value over all copies of all ranks.

        Args:
            values: Each value's copies on this rank's devices; all of one dtype out of the backend's `sum_dtypes`.
            state: This bucket's variables, for reducers that keep residuals from step to step.
        """

    def only_steps(self, values: list[Copies]) -> Steps:
        """The same for the only bucket of an all-reduce, with which nothing can overlap."""
        return self.steps(values)


def sum_copies(values: list[Copies]) -> list[tf.Tensor]:
    """Adds up the copies of each value, on the device of the first."""
    sums = []
    for copies in values:
        with tf.device(copies[0].device):
            sums.append(tf.add_n(copies) if len(copies) > 1 else copies[0])
    return sums
