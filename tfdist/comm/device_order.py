"""Sends the buckets of an all-reduce between devices, finishing each before starting the next.

TensorFlow runs one collective at a time, and makes each wait for all kernels that are queued when
it is called. A backward pass is cut into segments, and only one message can overlap with each
segment: the message that is called just before the segment is queued. That should be the slow
message, between hosts.

```
GPU            segment 0                   segment 1                            segment 2
within hosts              reduce-scatter 0             all-gather 0, r.-scatter 1
between hosts                              all-reduce 0                         all-reduce 1
```
"""

from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist.comm.reducers.base import Message, next_message, Steps

StartSegment = Callable[[int, list[tf.Tensor]], list[tf.Operation]]
"""Makes the segment that follows a bucket wait for some tensors, and returns that segment's end."""


def run_in_turn(
    buckets: Sequence[Steps],
    send: Callable[[Message], object],
    start_segment: StartSegment,
    *,
    is_ordered: bool,
) -> list[list[tf.Tensor]]:
    """Sends the buckets one after another, and returns each bucket's results.

    This is a collective: every rank must call it.

    Args:
        buckets: The messages of each bucket.
        send: Sends a message, and returns its result.
        start_segment: Called before a bucket's first message between hosts, with the bucket's
            number and the tensors that this message waits for.
        is_ordered: Whether a message also waits for those of earlier buckets.
    """
    results = []
    awaited: list[tf.Tensor] = []
    for number, steps in enumerate(buckets):
        if not is_ordered:
            awaited = []
        segment_end = None
        message, sums = next_message(steps, None)
        while message is not None:
            if segment_end is None and not message.is_within_host:
                if awaited and message.ready is not None:
                    awaited.append(message.ready)
                segment_end = start_segment(number, awaited)
            reply = send(message)
            awaited = tf.nest.flatten(reply)
            # As a part of that segment, work on the reply would make all of it wait.
            with tf.control_dependencies(segment_end or []):
                message, sums = next_message(steps, reply)
        results.append(sums)
    return results
