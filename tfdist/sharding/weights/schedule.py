"""Decides when weights are gathered and freed, and when gradients are reduce-scattered."""

import dataclasses
import functools
import math
from collections.abc import Callable

import tensorflow as tf

from tfdist.plans.shards import RowLayout
from tfdist.sharding.weights.collectives import ShardCollectives
from tfdist.xla.scopes import end_segment, is_compiled


@dataclasses.dataclass(eq=False)
class Lazy:
    """A weight-sized tensor that is computed on demand, and only as a shard if that will do.

    Attributes:
        compute_shard: None if the shard must be cut out of the whole.
        compute_full: None if the shards are gathered.
        is_replicated: Whether it is known to be equal on all ranks, so that their shards make up
            the whole.
        is_update: Whether it comes from a reduced gradient or optimizer state, which are only
            combined with replicated values.
    """

    shape: tuple[int, ...]
    layout: RowLayout
    compute_shard: Callable[[], tf.Tensor] | None
    compute_full: Callable[[], tf.Tensor] | None = None
    is_replicated: bool = True
    is_update: bool = False
    shard: tf.Tensor | None = None


@dataclasses.dataclass
class _Block:
    """Consecutive operations, with the weights that they need and the gradients they produce."""

    gathered_bytes: int = 0
    materialized: dict[Lazy, tf.Tensor] = dataclasses.field(default_factory=dict)
    gradients: list[Lazy] = dataclasses.field(default_factory=list)
    operations: list[tf.Operation] = dataclasses.field(default_factory=list)
    end: list[tf.Operation] = dataclasses.field(default_factory=list)


class Schedule:
    """Divides a graph into blocks of about `block_bytes` of weights, and keeps two at a time.

    ```
    device    compute k-2 | compute k-1                      | compute k
    network               | reduce-scatter k-2, all-gather k | reduce-scatter k-1, all-gather k+1
    ```

    TensorFlow frees a tensor after its last use. So a weight that is needed later, as by the
    backward pass, is gathered again.
    """

    def __init__(self, collectives: ShardCollectives, block_bytes: int) -> None:
        self.collectives = collectives
        self.block_bytes = block_bytes
        self._previous = _Block()
        self._current = _Block()
        self._prefetch_after: list[tf.Operation] = []

    def materialize(self, value: Lazy | tf.Tensor) -> tf.Tensor:
        """Returns the full tensor, and gathers it unless one of the last two blocks has."""
        if not isinstance(value, Lazy):
            return value
        for block in (self._current, self._previous):
            if value in block.materialized:
                return block.materialized[value]
        full = value.compute_full() if value.compute_full else self._gather(value)
        self._current.materialized[value] = full
        return full

    def shard(self, value: Lazy | tf.Tensor, layout: RowLayout) -> tf.Tensor:
        """Returns this rank's shard of a tensor."""
        if isinstance(value, Lazy) and value.layout == layout and value.compute_shard:
            if value.shard is None:
                value.shard = value.compute_shard()
            return value.shard
        full = self.materialize(value)
        rows = layout.rows_of(self.collectives.group_rank)
        with tf.device(full.device):  # a slice may be a view, which would keep the whole alive
            return tf.gather(tf.reshape(full, layout[:2]), tf.range(rows.start, rows.stop))

    def reduce_scatter(self, gradient: tf.Tensor, shape: tuple[int, ...], number: int) -> Lazy:
        """Returns the sum over all ranks, sent with the next block's gathers at the latest."""
        layout = RowLayout.of(shape, self.collectives.size)
        gradient.set_shape(shape)
        total = Lazy(
            shape,
            layout,
            functools.partial(self.collectives.reduce_scatter, gradient, layout, number),
            is_update=True,
        )
        self._current.gradients.append(total)
        return total

    def add(self, op: tf.Operation) -> None:
        """Makes an operation part of the current block."""
        # Nothing may wait for a branch not taken.
        if op.inputs and all(tensor.op.type != "Switch" for tensor in op.inputs):
            self._current.operations.append(op)

    def start_of_block(self) -> list[tf.Operation]:
        """Returns what an operation on full weights must wait for.

        XLA would otherwise compile two blocks into one, and not prefetch.
        """
        return self._previous.end if is_compiled() else self._prefetch_after

    def _gather(self, value: Lazy) -> tf.Tensor:
        shard = self.shard(value, value.layout)
        if self._current.gathered_bytes >= self.block_bytes and self._current.operations:
            self._next_block()
        self._current.gathered_bytes += math.prod(value.shape) * shard.dtype.size
        with tf.control_dependencies(self._prefetch_after):
            return self.collectives.all_gather(shard, value.layout, value.shape)

    def _next_block(self) -> None:
        for gradient in self._previous.gradients:
            self.shard(gradient, gradient.layout)
        # An operation that another waits for cannot be fused with the next, so wait only for those
        # without consumers.
        last = [
            op
            for op in self._current.operations
            if not any(tensor.consumers() for tensor in op.outputs)
        ]
        with tf.device(self._current.operations[-1].device):
            self._current.end = [end_segment(last or self._current.operations[-1:])]
        self._prefetch_after = self._previous.end
        self._previous = self._current
        self._current = _Block()
