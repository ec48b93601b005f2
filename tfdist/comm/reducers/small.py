"""The all-reduce of small buckets, which are bound by latency."""

import tensorflow as tf

from tfdist.comm.backends.backend import Backend
from tfdist.comm.reducers.base import BucketReducer, Message, Steps, sum_copies
from tfdist.comm.reducers.packing import join, split
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.tensors import Copies
from tfdist.xla.scopes import is_compiled


class SmallReducer(BucketReducer):
    """A reducer that sends a bucket in one message.

    It avoids hand-overs between threads, which would cost more than a small bucket's bytes.

    ```
    other reducers   pack --thread--> sum --thread--> unpack   hidden by a long backward pass
    this one         join, sum, split                          there is nothing to hide it
    ```
    """

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    def steps(self, values: list[Copies], state: ReducerState | None = None) -> Steps:
        # Only the message waits for the barrier, and not the compiled segment of its values.
        with tf.control_dependencies(None if is_compiled() else []):
            tensors = sum_copies(values)
            joined = join(tensors)
        total = yield Message(
            lambda name: self._backend.all_reduce_small(joined, name), in_order=True
        )
        return split(total, tensors)
