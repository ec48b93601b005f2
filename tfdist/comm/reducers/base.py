"""How the tensors of a bucket are summed over ranks."""

import abc
from collections.abc import Callable, Generator
from typing import Any, NamedTuple

import tensorflow as tf

from tfdist.comm.reducers.reducer_state import ReducerState


class Message(NamedTuple):
    """What a bucket yields when it wants to communicate.

    Args:
        send: Communicates, given the name that this message has on all ranks.
        ready: A tensor that exists when the message can be sent; None if anything else may be prepared before it as well.
        begun: Whether it is on its way already, and `send` does no more than wait for the answer.
        in_order: Whether it must come after all messages before it, whatever the engine needs.
    """

    send: Callable[[str], Any]
    ready: Any = None
    begun: bool = False
    in_order: bool = False


Steps = Generator[Message, Any, list[Any]]


class BucketReducer(abc.ABC):
    """Sums buckets; a member of this family is a way to do so.

    A bucket is summed in steps, so that the executor can keep messages of all ranks in one order, and prepare a bucket, or finish
    it, while another one is on the wire:

    ```
    steps = bucket_sum.steps(values)       prepares the first message
    message = next(steps)                  the executor sends it when it is its turn
    message = steps.send(result)           ... until the generator returns the sums
    ```

    Attributes:
        start_step: The first step in which it is used; before, gradients are summed exactly.
        sends_little: Whether a bucket's messages are short, however long it is.
    """

    start_step = 0
    sends_little = False

    @abc.abstractmethod
    def steps(self, values: list[list[Any]], state: ReducerState | None = None) -> Steps:
        """Sums values over all ranks.

        Args:
            values: For each value, its copies on this process's devices; all of one dtype out of the engine's `sum_dtypes`.
            state: This bucket's variables, which live from step to step; needed by sums that keep what they do not send.

        Returns:
            The steps; their result is the sum over all copies of all ranks, for each value.
        """


def sum_copies(values: list[list[Any]]) -> list[Any]:
    """Adds the copies of each value, where the first one is."""
    sums = []
    for copies in values:
        with tf.device(copies[0].device):
            sums.append(tf.add_n(copies) if len(copies) > 1 else copies[0])
    return sums
