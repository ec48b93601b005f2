"""The engine's all-reduce of what is short."""

from typing import Any

from tfdist.comm.backends.backend import Backend
from tfdist.comm.reducers.base import BucketReducer, Message, Steps, sum_copies
from tfdist.comm.reducers.packing import join, split
from tfdist.comm.reducers.reducer_state import ReducerState


class SmallReducer(BucketReducer):
    """Sums a bucket in one message, where each hand-over costs more than the bytes.

    ```
    other sums     pack  --thread-->  sum  --thread-->  unpack      hidden by the backward pass of a large model
    this one       join, sum, split                                 there is nothing to hide it
    ```
    """

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    def steps(self, values: list[list[Any]], state: ReducerState | None = None) -> Steps:
        tensors = sum_copies(values)
        joined = join(tensors)
        total = yield Message(lambda name: self._backend.all_reduce_small(joined, name), in_order=True)
        return split(total, tensors)
