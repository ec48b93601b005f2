"""Decides when weights are gathered and freed, and when gradients are reduce-scattered."""

import dataclasses
import math
from collections.abc import Callable, Iterator
from typing import cast, NamedTuple

import tensorflow as tf

from tfdist.plans.shards import RowLayout
from tfdist.sharding.weights.collectives import ShardCollectives
from tfdist.sharding.weights.packing import all_gather_packed, reduce_scatter_packed
from tfdist.xla.scopes import end_segment, is_compiled


@dataclasses.dataclass(eq=False)
class Lazy:
    """A weight-sized tensor that is computed on demand, and only as a shard where that suffices.

    Attributes:
        compute_shard: Computes this rank's shard; None if the shard must be cut out of the full
            tensor.
        compute_full: Computes the full tensor; None if that is done by gathering the shards.
        is_replicated: Whether the full tensor is known to be equal on all ranks, so that it can be
            gathered from their shards.
        is_update: Whether it comes from a reduced gradient or optimizer state, which are only
            combined with replicated values.
        weight_dtype: Its dtype if it is a weight, or a cast of one; otherwise None.
    """

    shape: tuple[int, ...]
    layout: RowLayout
    compute_shard: Callable[[], tf.Tensor] | None
    compute_full: Callable[[], tf.Tensor] | None = None
    is_replicated: bool = True
    is_update: bool = False
    weight_dtype: tf.DType | None = None
    shard: tf.Tensor | None = None

    @property
    def is_weight(self) -> bool:
        return self.weight_dtype is not None


class Packing(NamedTuple):
    """How weights share a message.

    Attributes:
        max_bytes: The limit on the bytes that a block gathers. A single weight may exceed it.
        upcoming: Yields the weights that the next operations use, in order.
    """

    max_bytes: int
    upcoming: Callable[[], Iterator[Lazy]]


class _Gradient(NamedTuple):
    """This rank's term of a sum, with its number from `ShardCollectives.add_gradient`."""

    local: tf.Tensor
    number: int
    total: Lazy


@dataclasses.dataclass
class _Block:
    """Consecutive operations, with the weights that they need and the gradients they produce.

    Attributes:
        unused: The size in bytes of each weight that was gathered early, in another weight's
            message, and has not been used yet.
        messages: The block's gradients, grouped by the reduce-scatter that sends them.
    """

    gathered_bytes: int = 0
    materialized: dict[Lazy, tf.Tensor] = dataclasses.field(default_factory=dict)
    unused: dict[Lazy, int] = dataclasses.field(default_factory=dict)
    messages: list[list[_Gradient]] = dataclasses.field(default_factory=list)


class Schedule:
    """Divides a graph into blocks of operations that use about `block_bytes` of weights each.

    The gathered weights of only two blocks are kept at a time.

    ```
    device    compute k-2 | compute k-1                      | compute k
    network               | reduce-scatter k-2, all-gather k | reduce-scatter k-1, all-gather k+1
    ```

    TensorFlow frees a tensor after its last use. So a weight that is needed later, as by the
    backward pass, is gathered again.

    With `packing`, a block has one all-gather and one reduce-scatter. Only one message can overlap
    with each compiled segment (see `tfdist.comm.device_order`), so a block of the backward pass
    then has two segments.
    """

    def __init__(self, collectives: ShardCollectives, block_bytes: int) -> None:
        self.collectives = collectives
        self.block_bytes = block_bytes
        self.packing: Packing | None = None
        self._previous = _Block()
        self._current = _Block()
        self._segment: list[tf.Operation] = []
        self._previous_end: list[tf.Operation] = []
        self._prefetch_after: list[tf.Operation] = []  # the end of the segment before that
        self._after_message: list[tf.Tensor] = []

    def materialize(self, value: Lazy | tf.Tensor) -> tf.Tensor:
        """Returns the full tensor, which is reused if the current or previous block has it."""
        if not isinstance(value, Lazy):
            return value
        if value in self._current.unused:
            self._cut_if_half_used()
            del self._current.unused[value]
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
        """Returns a `Lazy` for the sum of a gradient over all ranks.

        The reduce-scatter is sent when the sum is first needed, or at the latest when the next
        block ends.
        """
        gradient.set_shape(shape)
        messages = self._current.messages
        if not (messages and self._can_join(messages[-1], gradient, number)):
            messages.append([])
        message = messages[-1]

        def shard() -> tf.Tensor:
            self._reduce(message)
            return total.shard

        total = Lazy(shape, RowLayout.of(shape, self.collectives.size), shard, is_update=True)
        message.append(_Gradient(gradient, number, total))
        return total

    def add(self, op: tf.Operation) -> None:
        """Makes an operation part of the current block."""
        # Nothing may wait for a branch not taken.
        if op.inputs and all(tensor.op.type != "Switch" for tensor in op.inputs):
            self._segment.append(op)

    def start_of_block(self) -> list[tf.Operation | tf.Tensor]:
        """Returns what an operation on full weights must wait for.

        XLA would otherwise compile two blocks into one, and not prefetch.
        """
        if is_compiled():
            return [*self._previous_end, *self._after_message]
        return self._prefetch_after

    # Weights.

    def _gather(self, value: Lazy) -> tf.Tensor:
        # Anything but a weight may need other messages, which must come first.
        dtype = value.weight_dtype or self.shard(value, value.layout).dtype
        size_bytes = math.prod(value.shape) * dtype.size
        if self._is_full(size_bytes) and self._segment:
            self._reduce_previous_block()
            self._end_segment()
            self._previous = self._current
            self._current = _Block()
        self._current.gathered_bytes += size_bytes

        companions = self._take_companions(value)
        full, *others = self._all_gather([value, *companions])
        self._current.materialized.update(zip(companions, others, strict=True))
        self._wait_for_next_message()
        return full

    def _is_full(self, size_bytes: int) -> bool:
        """Returns whether the current block has no room for another tensor."""
        gathered_bytes = self._current.gathered_bytes
        if self.packing is None:
            return gathered_bytes >= self.block_bytes
        return gathered_bytes > 0 and gathered_bytes + size_bytes > self.packing.max_bytes

    def _take_companions(self, value: Lazy) -> list[Lazy]:
        """Returns the upcoming weights to gather in the same message as `value`.

        They are added to the current block until it is full. Without `packing`, there are none.
        """
        if self.packing is None or value.weight_dtype is None:
            return []
        block = self._current
        companions = []
        for weight in self.packing.upcoming():
            is_there = weight in block.materialized or weight in self._previous.materialized
            if is_there or weight is value or weight in block.unused:
                continue
            size_bytes = math.prod(weight.shape) * value.weight_dtype.size
            if weight.weight_dtype != value.weight_dtype or self._is_full(size_bytes):
                break
            block.gathered_bytes += size_bytes
            block.unused[weight] = size_bytes
            companions.append(weight)
        return companions

    def _all_gather(self, values: list[Lazy]) -> list[tf.Tensor]:
        # A compiled operation that waited for a segment would be in the next, which is too late.
        with tf.control_dependencies([] if is_compiled() else self._prefetch_after):
            shards = list(map(self._shard_to_send, values))
            if len(values) > 1:
                shapes = [value.shape for value in values]
                return all_gather_packed(self.collectives, shards, shapes, self._prefetch_after)
        with tf.control_dependencies(self._prefetch_after):
            return [self.collectives.all_gather(shards[0], values[0].layout, values[0].shape)]

    def _shard_to_send(self, value: Lazy) -> tf.Tensor:
        """Returns the shard to pass to an all-gather.

        A weight is cast anew for each gather. A cached cast would stay in memory until the weight's
        next gather.
        """
        if value.is_weight and value.shard is None:
            return cast(Callable[[], tf.Tensor], value.compute_shard)()
        return self.shard(value, value.layout)

    # Gradients.

    def _can_join(self, message: list[_Gradient], gradient: tf.Tensor, number: int) -> bool:
        first = message[0]
        if self.packing is None or first.total.shard is not None:
            return False
        # Checkpoints store the residuals of a compressed gradient by itself.
        is_exact = all(self.collectives.states[n] is None for n in (first.number, number))
        elements = sum(x.shape.num_elements() for x in (gradient, *(g.local for g in message)))
        # Under mixed precision, gradients are twice as large as the gathered weights.
        fits = elements * max(gradient.dtype.size, 4) <= 2 * self.packing.max_bytes
        return is_exact and fits and gradient.dtype == first.local.dtype

    def _reduce(self, message: list[_Gradient]) -> None:
        """Sends a message, unless it has been sent."""
        first = message[0]
        if first.total.shard is not None:
            return
        if len(message) == 1:
            layout = first.total.layout
            first.total.shard = self.collectives.reduce_scatter(first.local, layout, first.number)
            return
        shards = reduce_scatter_packed(
            self.collectives,
            [gradient.local for gradient in message],
            first.number,
        )
        for gradient, shard in zip(message, shards, strict=True):
            gradient.total.shard = shard

    def _reduce_previous_block(self) -> None:
        for message in self._previous.messages:
            self._reduce(message)
        self._previous.messages = []

    # Segments.

    def _cut_if_half_used(self) -> None:
        """Starts a new compiled segment once half of the current block's weights have been used.

        The reduce-scatter of the previous block's gradients can then overlap with that segment.
        """
        block = self._current
        is_half_used = 2 * sum(block.unused.values()) <= block.gathered_bytes
        if is_half_used and self._previous.messages and self._segment and is_compiled():
            self._reduce_previous_block()
            self._end_segment()
            self._wait_for_next_message()

    def _end_segment(self) -> None:
        # An operation that another waits for cannot be fused with the next, so wait only for those
        # without consumers.
        last = [op for op in self._segment if not any(tensor.consumers() for tensor in op.outputs)]
        self._prefetch_after = self._previous_end
        with tf.device(self._segment[-1].device):
            self._previous_end = [end_segment(last or self._segment[-1:])]
        self._segment = []

    def _wait_for_next_message(self) -> None:
        """Delays the new segment until the next message has been queued.

        NCCL waits for all kernels that were queued before a message, so the two could not overlap
        otherwise.
        """
        if self.packing is not None and is_compiled():
            self._after_message = self.collectives.once_next_is_queued(self._previous_end)
