"""Collectives whose messages between hosts are encoded by an elementwise compressor."""

from collections.abc import Sequence

import tensorflow as tf

from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.reducers.base import FlatSteps, Message
from tfdist.comm.reducers.packing import ALIGNED_ELEMENTS
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.tensors import variable_on
from tfdist.compression.base import Compressor
from tfdist.compression.cast import CastCompressor
from tfdist.xla.scopes import is_compiled


class CompressedCollectives:
    """Sums flat float32 tensors over one rank of each of H hosts, `across`.

    Each rank's tensor is already summed over the ranks of its host, `inside`.

    ```
    reduce-scatter    encode H rows, all-to-all, decode, add in float32: rounds each element once
    all-reduce        then encode the sum, all-gather, decode: rounds twice;
                      all ranks have the same bytes, and so the same sum
    swap              between two hosts: encode, all-gather; both then add, and round the sum;
                      the all-reduce's bytes and values, in one message
    ```

    With error feedback a rank keeps the residuals of what it encodes, on `device` if one is given.
    """

    def __init__(
        self, inside: Subgroup, across: Subgroup, compressor: Compressor, device: str = ""
    ) -> None:
        self.inside = inside
        self.across = across
        self._compressor = compressor
        self.device = device
        self._divisor = inside.size * across.size if compressor.divide_first else 1
        if self.can_swap:
            self._zero = variable_on(device, 0.0, tf.float32)

    def reduce_scatter(self, flat: tf.Tensor, length: int, state: ReducerState) -> FlatSteps:
        """Returns this rank's part, out of H equal ones, of the sum of `length` elements."""
        hosts = self.across.size
        rows = _widened(tf.reshape(flat, [hosts, length // hosts]), self._width(length))
        total = yield from self._sum_rows(rows, state)
        return self._finish(total, length // hosts)

    def all_reduce(self, flat: tf.Tensor, length: int, state: ReducerState) -> FlatSteps:
        """Returns the sum over all hosts of a flat tensor of `length` elements."""
        hosts = self.across.size
        width = self._width(length)
        padded = _widened(tf.reshape(flat, [1, length]), hosts * width)
        total = yield from self._sum_rows(tf.reshape(padded, [hosts, width]), state)
        del padded  # eagerly, this generator would keep it until the bucket is done

        wire = tf.reshape(self._encode(total, state, "total"), [-1])
        gathered = yield Message(lambda name: self.across.all_gather(wire, name))
        decoded = self._compressor.decode(tf.reshape(gathered, [hosts, -1]), width)
        return self._finish(tf.reshape(decoded, [hosts, width]), length)

    @property
    def can_swap(self) -> bool:
        """Whether `swap` replaces `all_reduce`, whose second message a GPU would not overlap.

        Each host rounds the sum by itself, so the compressor must be deterministic and stateless.
        """
        is_cast = isinstance(self._compressor, CastCompressor)
        return is_cast and self.across.size == 2 and bool(self.device)

    def swap(self, flat: tf.Tensor, length: int) -> FlatSteps:
        """Returns the encoded terms of both hosts, given this host's `length` elements."""
        rows = tf.reshape(flat, [1, length]) / self._divisor
        wire = tf.reshape(self._compressor.encode(rows), [-1])
        return (yield Message(lambda name: self.across.all_gather(wire, name), wire))

    def add_swapped(self, terms: tf.Tensor, length: int) -> tf.Tensor:
        """Returns the flat sums, given the results of `swap` of all ranks of this host."""
        compressor = self._compressor
        decoded = compressor.decode(tf.reshape(terms, [2 * self.inside.size, -1]), length)
        first, second = tf.unstack(tf.reshape(decoded, [self.inside.size, 2, length]), axis=1)
        wire = compressor.encode(first + second)
        if is_compiled():
            # XLA would drop a cast that is undone at once, and with it the rounding.
            wire = tf.bitwise.bitwise_xor(wire, tf.cast(self._zero.read_value(), wire.dtype))
        return self._finish(compressor.decode(wire, length), self.inside.size * length)

    def create_residuals(self, length: int, state: ReducerState, *, gathers: bool) -> None:
        """Creates the residuals of a reduce-scatter before tracing.

        With `gathers`, it creates the residuals of a full all-reduce.
        """
        if self._compressor.keeps_error:
            self._residual(state, "rows", [self.across.size, self._width(length)])
            if gathers:
                self._residual(state, "total", [1, self._width(length)])

    def _width(self, length: int) -> int:
        return -(-length // (self.across.size * ALIGNED_ELEMENTS)) * ALIGNED_ELEMENTS

    def _sum_rows(self, rows: tf.Tensor, state: ReducerState) -> FlatSteps:
        wire = self._encode(rows if self._divisor == 1 else rows / self._divisor, state, "rows")
        received = yield Message(lambda name: self.across.all_to_all(wire, name), wire)
        decoded = self._compressor.decode(received, rows.shape[1])
        return tf.reshape(tf.reduce_sum(decoded, axis=0), [1, rows.shape[1]])

    def _finish(self, rows: tf.Tensor, length: int) -> tf.Tensor:
        flat = tf.reshape(rows, [-1])
        if flat.shape[0] != length:
            flat = tf.slice(flat, [0], [length])
        return flat if self._divisor == 1 else flat * self._divisor

    def _residual(self, state: ReducerState, name: str, shape: Sequence[int]) -> tf.Variable:
        return state.variable(
            name,
            lambda: tf.zeros(shape),
            is_residual=True,
            device=self.device or "CPU:0",
            shape=shape,
        )

    def _encode(self, x: tf.Tensor, state: ReducerState, name: str) -> tf.Tensor:
        if not self._compressor.keeps_error:
            return self._compressor.encode(x)
        residual = self._residual(state, name, x.shape)
        x = x + residual
        wire = self._compressor.encode(x)
        error = x - self._compressor.decode(wire, x.shape[1])
        # Infinity and NaN were sent as such.
        residual.assign(tf.where(tf.math.is_finite(error), error, 0.0))
        return wire


class CompressedReduceScatter:
    """A reduce-scatter over all ranks: exact within hosts, then compressed between them.

    Args:
        collectives: The compressed collectives between hosts.
        order: If each rank of the job has its own shard: all ranks, sorted by local rank and then
            by host. None if each host has all shards.
    """

    def __init__(self, collectives: CompressedCollectives, order: list[int] | None) -> None:
        self._collectives = collectives
        self._inside = collectives.inside
        self._order = order

    def create_residuals(self, length: int, state: ReducerState) -> None:
        """Creates the residuals for a tensor of `length` elements.

        A graph that is traced before `steps` can then rescale them.
        """
        self._collectives.create_residuals(
            length // self._inside.size, self._scope(state), gathers=self._order is None
        )

    def steps(self, flat: tf.Tensor, state: ReducerState) -> FlatSteps:
        """Yields the messages, and returns this rank's shard of the sum.

        All shards have the same size.
        """
        collectives = self._collectives
        order = self._order
        length = flat.shape[0] // self._inside.size
        if order is not None and order != sorted(order):
            flat = tf.reshape(tf.gather(tf.reshape(flat, [len(order), -1]), order), [-1])

        def within_host(name: str) -> tf.Tensor:
            # The host backends add in place. A snapshot copies only a buffer that something else
            # uses.
            buffer = flat
            if not collectives.device:
                buffer = tf.raw_ops.Snapshot(input=flat)
            return self._inside.reduce_scatter(buffer, name)

        part = flat
        if self._inside.size > 1:
            part = yield Message(within_host, flat)
        between_hosts = collectives.all_reduce if order is None else collectives.reduce_scatter
        return (yield from between_hosts(part, length, self._scope(state)))

    def _scope(self, state: ReducerState) -> ReducerState:
        return state.local(f"shard {self._inside.rank} of {self._inside.size}", self._order)


def _widened(rows: tf.Tensor, width: int) -> tf.Tensor:
    if rows.shape[1] == width:
        return rows
    return tf.pad(rows, [[0, 0], [0, width - rows.shape[1]]])
