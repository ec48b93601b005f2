"""The compressed all-reduce outside the executor: in a pipeline stage, or beside local steps."""

import functools
import itertools
from collections.abc import Callable, Sequence

import numpy as np
import tensorflow as tf

from tfdist.comm.reducers.base import BucketReducer, is_worth_compressing, run_steps, when_due
from tfdist.comm.reducers.oversized import reduce_in_parts
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.tensors import cast, Copies, size_bytes
from tfdist.plans.buckets import plan_buckets
from tfdist.xla.scopes import outside_xla


class SubgroupReducer:
    """All-reduces gradients among some ranks, without a barrier.

    These ranks must call it in the same order, one call at a time.

    Args:
        ranks: The ranks of the group.
        exact: The reducer that sums over them exactly.
        compressed: The reducer that compresses; `exact` if the group is on one host.
        needs_graph: Whether the backend matches messages by name, which works only within a graph.
    """

    _numbers = itertools.count()

    def __init__(
        self,
        ranks: Sequence[int],
        exact: BucketReducer,
        compressed: BucketReducer,
        *,
        needs_graph: bool,
    ) -> None:
        self._ranks = list(ranks)
        self._exact = exact
        self._compressed = compressed
        self._needs_graph = needs_graph
        self.compresses = compressed is not exact
        self._name = f"tfdist.within.{next(self._numbers)}"
        self._traced: dict[tuple[int, str], Callable[[tf.Tensor], tf.Tensor]] = {}
        self._sent = itertools.count()

    def all_reduce(self, tensors: Sequence[tf.Tensor], state: ReducerState) -> list[tf.Tensor]:
        """Returns the sums, which are bitwise equal in the group; in a graph or eagerly."""
        if len(self._ranks) == 1 or not tensors:
            return list(tensors)

        def reduce(parts: list[Copies]) -> list[tf.Tensor]:
            return when_due(
                self._compressed,
                state.local("ranks", self._ranks),
                functools.partial(self._all_reduce, [part for (part,) in parts]),
            )

        return reduce_in_parts([[tensor] for tensor in tensors], reduce)

    def _all_reduce(
        self, tensors: Sequence[tf.Tensor], state: ReducerState | None
    ) -> list[tf.Tensor]:
        wide = [
            tensor if tensor.dtype.size >= 4 else tf.cast(tensor, tf.float32) for tensor in tensors
        ]
        totals = dict[int, tf.Tensor]()
        last = list[tf.Tensor]()

        def send(collective: Callable[[str], tf.Tensor]) -> tf.Tensor:
            with outside_xla(), tf.control_dependencies(last):
                reply = collective(f"{self._name}.{next(self._sent)}")
            last[:] = [reply]
            return reply

        buckets = plan_buckets(list(map(size_bytes, wide)), [tensor.dtype.name for tensor in wide])
        for number, bucket in enumerate(buckets):
            values = [wide[index] for index in bucket]
            if state is not None and is_worth_compressing(values):
                reducer = self._compressed
            else:
                reducer = self._exact
            scope = state and state.within(f"{number}, {sum(map(size_bytes, values))} bytes")
            sums = run_steps(reducer.steps([[value] for value in values], scope), send)
            totals.update(zip(bucket, sums, strict=True))
        return [cast(totals[index], tensor.dtype) for index, tensor in enumerate(tensors)]

    def all_reduce_weighted(self, packed: np.ndarray, state: ReducerState) -> np.ndarray:
        """Sums weighted values. The last element is their weight, which is summed exactly."""
        reduce: Callable[[tf.Tensor], tf.Tensor] = functools.partial(
            self._all_reduce_weighted, state
        )
        if self._needs_graph:
            reduce = self._traced.setdefault(
                (id(state.variables), state.name), tf.function(reduce, autograph=False)
            )
        return np.asarray(reduce(tf.constant(packed)).numpy())

    def _all_reduce_weighted(self, state: ReducerState, packed: tf.Tensor) -> tf.Tensor:
        (weight,) = self._all_reduce([packed[-1:]], None)
        divisor = tf.where(weight > 0, weight, 1.0)  # sums over many samples would overflow float16
        (mean,) = self.all_reduce([packed[:-1] / divisor], state)
        return tf.concat([mean * divisor, weight], 0)
