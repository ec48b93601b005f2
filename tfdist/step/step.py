"""One call of `Strategy.run`."""

import contextlib
import zlib
from collections.abc import Iterator
from typing import Any

import tensorflow as tf

from tfdist._compat.calls import current_call
from tfdist._compat.user_code import may_merge_slices
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.step.batch_shard import BatchShard


class Step:
    """What one call of `Strategy.run` is for, and what it has done so far.

    Attributes:
        averages: Whether gradients are averaged over the rows of replicas, and not summed.
        is_of_keras: Whether a method of a model does it, and no loop of the user's.
        has_static_sizes: Whether Python sees the local batch size in the shapes of an analyzed step.
        is_analyzed: Whether it runs under `tfdist.dataflow`.
        has_read_sizes: Whether the user's code may have made constants of it, or of the batch's values.
        merges_slices: Whether the slices of an embedding's gradient that have the same index may be added up.
        branched: The local replicas in which Python has chosen a path by the local batch, eagerly.
        losses: What tapes have differentiated, in a step that is not analyzed.
        first_reduced: The first of the variables whose gradients were summed last.
        reduced: The ids of all variables whose gradients were summed.
        by_hand: Trainable variables into which replicas wrote something of their own rows, by id.
        reducer_state: What compression keeps of them.
    """

    def __init__(self, fn: Any, *, averages: bool) -> None:
        call, name = current_call(), getattr(fn, "__name__", type(fn).__name__)
        self._purpose, self.averages = f"{call.method}: {name}" if call else f"run {name}", averages
        self.is_of_keras = call is not None
        self.model = call.model if call else None
        self.is_prediction = call is not None and call.method.startswith("predict")
        self.is_accumulated = self.is_analyzed = self.has_static_sizes = self.has_read_sizes = False
        self.merges_slices = call is not None and may_merge_slices(call.model)
        self.restart()

    def restart(self) -> None:
        """Forgets what was done so far, to begin in the current graph."""
        self._sums: list[str] = []
        self._of_sums = ""
        self.num_reductions = 0
        self.first_reduced: Any = None
        self.reduced: set[int] = set()
        self.by_hand: dict[int, Any] = {}
        self.reducer_state: ReducerState | None = None
        self.shards: list[BatchShard] | None = None
        self.counts: list[Any] | None = None
        self.samples: Any = None
        self.branched: set[int] = set()
        self.losses: list[tf.Tensor] = []
        self.written: dict[int, Any] = {}
        self.graph = tf.compat.v1.get_default_graph()

    @contextlib.contextmanager
    def having(self, **attributes: Any) -> Iterator[None]:
        """In here the step has other attributes."""
        before = {name: getattr(self, name) for name in attributes}
        vars(self).update(attributes)
        try:
            yield
        finally:
            vars(self).update(before)

    def reaches(self, kinds: tuple[str, ...]) -> bool:
        """Whether the current graph is that of the step, or nested in it by graphs of some classes."""
        graph = tf.compat.v1.get_default_graph()
        while graph is not self.graph and type(graph).__name__ in kinds:
            graph = graph.outer_graph
        return graph is self.graph

    def record_reduction(self, sums: list[Any]) -> None:
        self.num_reductions += 1
        self._sums += [f"{value.shape} {value.dtype.name}" for value in sums]
        shapes = ", ".join(self._sums)
        self._of_sums = f", which sums {len(self._sums)} tensors ({shapes[:80]}..., {zlib.crc32(shapes.encode()):08x})"

    def describe(self) -> str:
        """What the ranks must all be about to do; asked for in each step."""
        return self._purpose + self._of_sums
