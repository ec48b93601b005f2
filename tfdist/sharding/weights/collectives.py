"""The collectives on shards within a step."""

from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist.attached import Field, Record
from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.reducers.base import is_worth_compressing, run_steps
from tfdist.comm.reducers.oversized import slice_along
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.tensors import with_lengths
from tfdist.plans.buckets import message_spans
from tfdist.plans.shards import RowLayout
from tfdist.step.context import StepContext
from tfdist.xla.scopes import Outside, outside_xla, without_gpu_wait


class _GraphInfo(Record):
    """The result of a graph's latest collective, which the next one waits for."""

    last_message = Field[list[tf.Tensor]](factory=list)


class ShardCollectives:
    """Gathers and reduce-scatters sharded tensors, one tensor per message.

    Every rank must create an instance. A tensor that is too large for one message is sent in
    several, each of which has a part of every shard.

    Args:
        context: Records each message, so that the step's barrier can check that the ranks agree.
        groups: Disjoint groups of ranks, each of which holds all shards. For the replicas of a
            pipeline stage, pass one empty group, and `inside`.
        inside: An already connected subgroup to send over, if there is only one group. Its sums are
            not compressed.

    Attributes:
        is_global: Whether all ranks send the same messages, which `look_up` needs.
        device: The device that sends; empty if messages pass through host memory.
    """

    def __init__(
        self, context: StepContext, groups: Sequence[Sequence[int]], inside: Subgroup | None = None
    ) -> None:
        self._context = context
        self._group = context.group
        self._holders = list(groups[0])
        across = list(zip(*groups, strict=True))
        self._inside = inside or self._group.split("weight shards", lambda _: groups, "devices")
        self._across: Subgroup | None = None
        if len(groups) > 1:
            self._across = self._group.split("weight replicas", lambda _: across, "devices")
        self.size = self._inside.size
        self.group_rank = self._inside.rank
        self.is_global = bool(self._holders)
        self.device = self._group.device
        self._compressed = None if inside else self._group.reducers.reduce_scatter(groups)
        # The reducer state of each gradient of the traced step; None for an exact sum.
        self.states: list[ReducerState | None] = []

    def add_gradient(self, gradient: tf.Tensor, state: ReducerState | None) -> int:
        """Registers a gradient, and returns the number to pass to `reduce_scatter`.

        If the gradient will be compressed, this creates its residuals now, since the traced step
        may rescale them.
        """
        wide = gradient if gradient.dtype.size >= 4 else tf.TensorSpec(gradient.shape, tf.float32)
        if self._compressed is None or not is_worth_compressing([wide]):
            state = None
        elif state is not None:
            layout = RowLayout.of(tuple(gradient.shape), self.size)
            for span in self._spans(layout.padded_rows * layout.width, wide.dtype):
                self._compressed.create_residuals(len(span) * self.size, _state_of(span, state))
        self.states.append(state)
        return len(self.states) - 1

    def last_message(self) -> list[tf.Tensor]:
        """Returns the result of the current graph's latest collective in a list; empty if none."""
        return _GraphInfo(tf.compat.v1.get_default_graph()).last_message

    def once_next_is_queued(self, awaited: Sequence[tf.Operation]) -> list[tf.Tensor]:
        """Returns tensors that are ready at about the time that the next message is queued.

        That message is the one that waits for `awaited`. Kernels that wait for the returned tensors
        can overlap with the message.
        """
        return self._group.once_queued([*self.last_message(), *awaited])

    def all_gather(self, shard: tf.Tensor, layout: RowLayout, shape: Sequence[int]) -> tf.Tensor:
        """Returns the full tensor, of which each rank passes its shard."""
        # If the host waited for the GPU, it would queue the next segment before this message.
        with tf.device(self._group.device), outside_xla(), without_gpu_wait():
            flat = padded(shard, layout.padded_rows * layout.width)
            message = flat
            if flat.dtype.size < 4:  # 16-bit floats travel in pairs.
                message = tf.bitcast(tf.reshape(flat, [-1, 2]), tf.float32)
            gathered = self._all_gather_flat(message)
            if message is not flat:
                gathered = tf.reshape(tf.bitcast(gathered, flat.dtype), [-1])
            return tf.reshape(_first(gathered, layout.rows * layout.width), shape)

    def _all_gather_flat(self, shard: tf.Tensor) -> tf.Tensor:
        parts = [
            self._send(self._inside.all_gather, slice_along(shard, 0, span), len(span) * self.size)
            for span in self._spans(shard.shape[0], shard.dtype)
        ]
        if len(parts) == 1:
            return parts[0]
        columns = [tf.reshape(part, [self.size, -1]) for part in parts]
        return tf.reshape(tf.concat(columns, 1), [-1])

    def reduce_scatter(self, tensor: tf.Tensor, layout: RowLayout, number: int) -> tf.Tensor:
        """Returns this rank's shard of the sum over all ranks.

        Half precision is summed as float32, since it could overflow.
        """
        length = layout.padded_rows * layout.width
        rows = len(layout.rows_of(self.group_rank))
        state = self.states[number]
        with tf.device(self._group.device):
            wide = tensor if tensor.dtype.size >= 4 else tf.cast(tensor, tf.float32)
            flat = padded(wide, length * self.size)
            spans = self._spans(length, flat.dtype)
            if len(spans) == 1:
                total = self._reduce_scatter_flat(flat, state)
            else:
                shards = tf.reshape(flat, [self.size, length])
                sums = []
                for span in spans:
                    part = tf.reshape(slice_along(shards, 1, span), [-1])
                    sums.append(self._reduce_scatter_flat(part, state and _state_of(span, state)))
                total = tf.concat(sums, 0)
            shard = tf.reshape(_first(total, rows * layout.width), [rows, layout.width])
            return tf.cast(shard, tensor.dtype)

    def _reduce_scatter_flat(self, flat: tf.Tensor, state: ReducerState | None) -> tf.Tensor:
        if self._compressed is not None and state is not None:
            return run_steps(
                self._compressed.steps(flat, state), lambda send: self._in_order(send, flat)
            )

        def reduce(buffer: tf.Tensor, name: str) -> tf.Tensor:
            # The host backends add in place. A snapshot copies only a buffer that something else
            # uses.
            if not self._group.device:
                buffer = tf.raw_ops.Snapshot(input=buffer)
            return self._inside.reduce_scatter(buffer, name)

        length = flat.shape[0] // self.size
        total = self._send(reduce, flat, length)
        if self._across is not None:
            total = self._send(self._across.all_reduce, total, length)
        return total

    def _spans(self, shard_length: int, dtype: tf.DType) -> list[range]:
        """Returns the elements of a shard that each message holds."""
        return message_spans(shard_length, self.size * dtype.size)

    def all_gather_numbers(self, numbers: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Returns, for each scalar, a vector of its values on all ranks."""
        with tf.device(self._group.device):
            dtype = (
                tf.float64 if any(number.dtype == tf.float64 for number in numbers) else tf.float32
            )
            stacked = tf.stack([tf.cast(number, dtype) for number in numbers])
            gathered = self._send(self._inside.all_gather, stacked, len(numbers) * self.size)
            columns = tf.unstack(tf.reshape(gathered, [self.size, -1]), axis=1)
            return [
                tf.cast(column, number.dtype)
                for column, number in zip(columns, numbers, strict=True)
            ]

    def look_up(
        self, read_rows: Callable[[tf.Tensor], tf.Tensor], layout: RowLayout, indices: tf.Tensor
    ) -> tf.Tensor:
        """Looks up rows of a sharded table.

        Each row that the global batch uses is sent only once, as is done for the table's gradient.
        """
        ranks = range(self._group.size)
        with outside_xla(Outside.DYNAMIC):
            with tf.device("CPU:0"):
                own = tf.cast(tf.reshape(indices, [-1]), tf.int64)
                wanted = tf.unique(self._group.all_gather(own)).y
                lowest = tf.reduce_min(wanted)
                highest = tf.reduce_max(wanted)
                message = (
                    f"The indices of a sharded table must be in [0, {layout.rows}). Received: "
                    "lowest and highest:"
                )
                check = tf.raw_ops.Assert(
                    condition=(lowest >= 0) & (highest < layout.rows),
                    data=[message, lowest, highest],
                )
                with tf.control_dependencies([check]):
                    by_rank = tf.dynamic_partition(
                        wanted, tf.gather(self._holders, wanted // layout.padded_rows), len(ranks)
                    )
                positions = tf.unique(tf.concat([*by_rank, own], 0)).idx[tf.size(wanted) :]
                lengths = tf.stack([tf.size(part, tf.int64) for part in by_rank])
                local = by_rank[self._group.rank] - layout.rows_of(self.group_rank).start
            rows = read_rows(local)
            rows.set_shape([None, layout.width])
            gathered = self._group.all_gather(
                with_lengths(rows if rows.dtype.size >= 4 else tf.cast(rows, tf.float32), lengths)
            )
            result = tf.cast(tf.gather(gathered, positions), rows.dtype)
        with outside_xla():
            shape = tf.concat([tf.shape(indices), [layout.width]], 0)
            # Tells the compiler that only `shape` decides on its size.
            return tf.broadcast_to(tf.reshape(result, shape), shape)

    def _send(
        self, collective: Callable[[tf.Tensor, str], tf.Tensor], tensor: tf.Tensor, length: int
    ) -> tf.Tensor:
        result = self._in_order(lambda name: collective(tensor, name), tensor)
        result.set_shape([length])
        return result

    def _in_order(self, send: Callable[[str], tf.Tensor], tensor: tf.Tensor) -> tf.Tensor:
        if self._context.step is not None and self.is_global:
            self._context.step.record_reduction([tensor])
        result = self._group.in_order(send)
        _GraphInfo(result.graph).last_message = [result]
        return result


def _state_of(span: range, state: ReducerState) -> ReducerState:
    """Returns the reducer state that holds the residuals of the message for `span`."""
    return state.within(f"from {span.start}") if span.start else state


def padded(tensor: tf.Tensor, length: int) -> tf.Tensor:
    """Returns the flattened tensor, with zeros up to `length`."""
    flat = tf.reshape(tensor, [-1])
    if flat.shape[0] == length:
        return flat
    return tf.concat([flat, tf.zeros([length - flat.shape[0]], flat.dtype)], 0)


def _first(flat: tf.Tensor, length: int) -> tf.Tensor:
    return slice_along(flat, 0, range(length))
