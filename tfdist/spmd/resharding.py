"""Converts the local replicas' tensors from one placement to another.

Many kernels fail on an empty batch, so every replica computes on at least one sample. A replica
whose shard is empty holds a dummy: a stand-in sample that is dropped from gathers and zeroed in
sums.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Sequence
from typing import Protocol, TypeAlias

import tensorflow as tf

from tfdist.spmd.placement import Batch, Dim, is_sum, Multiple, Partial, Placement, Sharded
from tfdist.spmd.program import batch_of, Locals, Value
from tfdist.xla.scopes import is_compiled, outside_xla

Number: TypeAlias = int | tf.Tensor
"""A Python integer where it is static, and otherwise an int32 scalar."""
_REDUCTIONS = {
    "All": tf.reduce_all,
    "Any": tf.reduce_any,
    "Max": tf.reduce_max,
    "Min": tf.reduce_min,
    "Prod": tf.reduce_prod,
}


class Mesh(Protocol):
    """This rank's replicas, and the collectives that connect them to all other replicas."""

    @property
    def devices(self) -> Sequence[str]:
        """The device of each local replica."""

    @property
    def indices(self) -> Sequence[Number]:
        """The index of each local replica among all."""

    @property
    def size(self) -> Number:
        """The number of all replicas."""

    def seed_offset(self, replica: int) -> int:
        """Returns what a local replica adds to a seed, to get a separate random stream."""

    def bounds(self, total: Number, replica: int) -> tuple[Number, Number]:
        """Returns the start and the end of a local replica's shard of `total` samples."""

    def all_reduce(self, values: list[Locals]) -> list[Locals]:
        """Sums each value over all replicas."""

    def all_gather(self, tensors: Locals) -> tf.Tensor:
        """Concatenates the tensors of all replicas along axis 0."""


@dataclasses.dataclass
class Shards:
    """How a batch is divided among the local replicas.

    Attributes:
        total: Its global size.
        counts: Each local replica's number of samples.
        lengths: The length of each local replica's tensors: its count, or 1 if it holds a dummy.
        starts: Where each local replica's samples begin; None if the batch is divided evenly.
    """

    total: Number
    counts: Sequence[Number]
    lengths: Sequence[Number]
    starts: Sequence[Number] | None = None


@contextlib.contextmanager
def on_host() -> Iterator[None]:
    """Keeps arithmetic on sample counts on the CPU, where shapes are."""
    with outside_xla(), tf.device("CPU:0"):
        yield


def length_of(tensor: tf.Tensor, axis: int = 0) -> Number:
    """Returns the length of an axis, as a Python integer if it is static."""
    static = tensor.shape[axis]
    return tf.shape(tensor)[axis] if static is None else static


def at_least_one(count: Number) -> Number:
    """Returns the length of a shard with `count` samples; 1 (the dummy) if `count` is 0."""
    return max(count, 1) if isinstance(count, int) else tf.maximum(count, 1)


def with_dummy(tensor: tf.Tensor, axis: int = 0, length: Number = 1) -> tf.Tensor:
    """Pads an empty axis to `length` with dummy values; returns a non-empty tensor unchanged."""
    if tensor.shape[axis]:
        return tensor
    shape = tf.shape(tensor)
    missing = tf.where(tf.equal(shape[axis], 0), length, 0)
    shape = tf.concat([shape[:axis], [missing], shape[axis + 1 :]], 0)
    # Zero is a valid index, and one a valid divisor or mask.
    fill = tf.ones if tensor.dtype.is_floating or tensor.dtype.is_bool else tf.zeros
    return tf.concat([tensor, fill(shape, tensor.dtype)], axis)


def check(condition: bool | tf.Tensor, message: str, *received: Number) -> None:
    """Asserts something about the batch that could not be proved while planning."""
    if condition is not True:
        with on_host():
            tf.raw_ops.Assert(condition=condition, data=[message, *received])


class Resharder:
    """Slices, gathers and reduces the tensors of some local replicas.

    Gathers, reductions and broadcasts are collectives: they need all replicas of all ranks.

    Attributes:
        mesh: The mesh.
        replicas: The local replicas that it acts for.
        shards: How each batch is divided.
    """

    def __init__(self, mesh: Mesh, replicas: Sequence[int], shards: dict[Batch, Shards]) -> None:
        self.mesh = mesh
        self.replicas = replicas
        self.shards = shards
        self._shares: dict[tuple[tf.Graph, Batch, int, tf.DType], tf.Tensor] = {}

    def map(self, function: Callable[..., tf.Tensor], *arguments: Locals) -> Locals:
        """Calls `function(replica, *tensors)` on each replica's device, with its tensors."""
        if len(self.mesh.devices) == 1:  # the builder has entered its scope
            return [function(0, *(argument[0] for argument in arguments))]
        results = []
        for replica, *own in zip(self.replicas, *arguments, strict=True):
            with tf.device(self.mesh.devices[replica]):
                results.append(function(replica, *own))
        return results

    def add_batch(self, batch: Batch, total: Number) -> None:
        """Divides a new batch of `total` samples among the replicas.

        If the batch was merged with one that is already divided, this only checks that their sizes
        are equal.
        """
        with on_host():
            if batch in self.shards:
                expected = self.shards[batch].total
                message = "A tensor is combined with samples, but has another length. Received:"
                check(total == expected, message, total, expected)
                return
            bounds = [self.mesh.bounds(total, replica) for replica in self.replicas]
            counts = [end - start for start, end in bounds]
            self.shards[batch] = Shards(total, counts, [at_least_one(count) for count in counts])

    def start(self, batch: Batch, replica: int) -> Number:
        """Returns the position of a replica's first sample in a batch."""
        shards = self.shards[batch]
        if shards.starts is not None:
            return shards.starts[replica]
        return self.mesh.bounds(shards.total, replica)[0]

    def global_length(self, dim: Dim) -> Number | None:
        """Returns a length in the global tensor; None unless it follows from the batch sizes."""
        if not isinstance(dim, Multiple):
            return dim
        if dim.factor is None or dim.batch not in self.shards:
            return None
        total = self.shards[dim.batch].total
        return total if dim.factor == 1 else total * dim.factor

    def static_shape(self, value: Value, placement: Placement, replica: int) -> tf.TensorShape:
        """Returns the shape of a replica's tensor, with None for lengths that are not static."""
        if value.shape is None or value.dtype in (tf.variant, tf.resource):
            return tf.TensorShape(None)
        dims = []
        for axis, dim in enumerate(value.shape):
            is_sharded = isinstance(placement, Sharded) and axis == placement.axis
            if not isinstance(dim, Multiple):
                dims.append(None if is_sharded else dim)
                continue
            size = dim.batch.root.size
            if isinstance(placement, Sharded) and is_sharded:
                is_own = dim.batch == placement.batch
                size = self.shards[dim.batch].lengths[replica] if is_own else None
            dims.append(size * dim.factor if isinstance(size, int) and dim.factor else None)
        return tf.TensorShape(dims)

    def share(self, batch: Batch, replica: int, dtype: tf.DType) -> tf.Tensor:
        """Returns the fraction of a batch's samples that a replica holds.

        A replica without samples counts its dummy as one sample, so the fraction is never 0.
        """
        # Do not cache under XLA, where a cached tensor would have to pass between segments.
        if is_compiled():
            return self._share(batch, replica, dtype)
        key = (tf.compat.v1.get_default_graph(), batch, replica, dtype)
        if key not in self._shares:
            self._shares[key] = self._share(batch, replica, dtype)
        return self._shares[key]

    def _share(self, batch: Batch, replica: int, dtype: tf.DType) -> tf.Tensor:
        shards = self.shards[batch]
        precise = tf.float64 if dtype == tf.float64 else tf.float32
        total = tf.cast(at_least_one(shards.total), precise)
        return tf.cast(tf.cast(shards.lengths[replica], precise) / total, dtype)

    def mask(self, tensors: Locals, batch: Batch | None) -> Locals:
        """Zeroes the tensors that were computed from a dummy sample."""
        if batch is None:
            return tensors
        counts = self.shards[batch].counts
        return self.map(lambda replica, tensor: _zero_unless(counts[replica] > 0, tensor), tensors)

    def extrapolate(self, tensors: Locals, placement: Placement) -> Locals:
        """Estimates a global sum from each replica's term, without communicating.

        For example, a replica with a quarter of the batch multiplies its term by 4. Tensors that
        are not floating-point partial sums over a batch are returned unchanged.
        """
        batch = batch_of(placement)
        if batch is None or not is_sum(placement) or not tensors[0].dtype.is_floating:
            return tensors
        return self.map(lambda own, term: term / self.share(batch, own, term.dtype), tensors)

    def repeat(self, tensors: Locals, sharding: Sharded) -> Locals:
        """Repeats the samples of each shard until the shard has the global tensor's shape."""
        shards = self.shards[sharding.batch]

        def repeated(replica: int, tensor: tf.Tensor) -> tf.Tensor:
            length = length_of(tensor, sharding.axis)
            indices = tf.range(length // shards.lengths[replica] * shards.total) % length
            return tf.gather(tensor, indices, axis=sharding.axis)

        return self.map(repeated, tensors)

    def to_partial(self, tensors: Locals, batch: Batch | None) -> Locals:
        """Splits a replicated tensor into terms that sum to it.

        With a `batch`, each replica's term is proportional to its fraction of that batch. Without
        one, replica 0 gets the whole tensor, and the other replicas get zeros.
        """

        def term(replica: int, tensor: tf.Tensor) -> tf.Tensor:
            if batch is None:
                return _zero_unless(self.mesh.indices[replica] == 0, tensor)
            return tensor * self.share(batch, replica, tensor.dtype)

        return self.map(term, tensors)

    def slice(self, tensors: Locals, sharding: Sharded, dim: Dim) -> Locals:
        """Takes each replica's shard of a replicated tensor whose sharded axis has length `dim`."""
        shards = self.shards[sharding.batch]
        blocks = sharding.blocks
        is_proved = isinstance(dim, Multiple) and dim.batch == sharding.batch
        factor = dim.factor if isinstance(dim, Multiple) and is_proved else None

        def shard(replica: int, tensor: tf.Tensor) -> tf.Tensor:
            if not sharding.batch.root.is_input:
                tensor = with_dummy(tensor, sharding.axis, factor or blocks)
            length = length_of(tensor, sharding.axis)
            total = at_least_one(shards.total)
            rows = factor // blocks if factor else length // (total * blocks)
            start = self.start(sharding.batch, replica)
            start %= total  # an empty shard starts at the end, and takes sample 0 as its dummy
            indices = start * rows + tf.range(shards.lengths[replica] * rows)
            if blocks > 1:
                indices = tf.reshape(tf.range(blocks)[:, None] * total * rows + indices, [-1])
            if not is_proved:
                message = "A tensor is combined with samples, but has another length. Received:"
                check((length == 1) | (length == rows * total * blocks), message, length, total)
            if not is_proved and tensor.shape[sharding.axis] in (None, 1):
                # An axis of length 1 is being broadcast, and stays.
                indices = tf.pad(indices, [[0, tf.cast(tf.equal(rows, 0), tf.int32)]])
            return tf.gather(tensor, indices, axis=sharding.axis)

        return self.map(shard, tensors)

    def without_dummy(self, tensors: Locals, batch: Batch) -> Locals:
        """Empties the first axis of the tensors that were computed from a dummy sample."""
        counts = self.shards[batch].counts
        return self.map(lambda replica, tensor: empty_unless(counts[replica] > 0, tensor), tensors)

    def gather(self, tensors: Locals, sharding: Sharded) -> Locals:
        """Gives every replica the global tensor of a sharded one."""
        axis = sharding.axis
        blocks = sharding.blocks

        def to_front(_: int, tensor: tf.Tensor) -> tf.Tensor:
            tensor = _swap_with_first(tensor, axis)
            return tf.stack(tf.split(tensor, blocks), 1) if blocks > 1 else tensor

        sent = self.without_dummy(self.map(to_front, tensors), sharding.batch)
        gathered = self.mesh.all_gather(sent)

        def restore(_: int) -> tf.Tensor:
            tensor = tf.concat(tf.unstack(gathered, blocks, 1), 0) if blocks > 1 else gathered
            return tf.identity(_swap_with_first(tensor, axis))

        return self.map(restore)

    def reduce(self, tensors: Locals, partial: Partial) -> Locals:
        """Completes a partial reduction other than a sum, such as a maximum, by an all-gather."""
        sent = self.map(lambda _, tensor: tensor[None], tensors)
        if partial.batch is not None:
            sent = self.without_dummy(sent, partial.batch)
        gathered = self.mesh.all_gather(sent)
        return self.map(lambda _: _REDUCTIONS[partial.reduction](gathered, 0))

    def broadcast(self, tensor: tf.Tensor, shape: tf.TensorShape) -> Locals:
        """Gives every replica the last rank's tensor, whose shape may differ from this rank's.

        The choice of rank matters for seeded `tf.random` operations, whose streams restart when a
        step is retraced. The last rank's shard shrinks whenever an evenly divided batch shrinks. So
        that rank retraces in the same steps as a single process would.
        """

        def from_last(vector: tf.Tensor) -> tf.Tensor:
            last = self.mesh.size - 1
            return self.mesh.all_gather(
                self.map(lambda replica: empty_unless(self.mesh.indices[replica] == last, vector))
            )

        sizes = shape if shape.is_fully_defined() else from_last(tf.shape(tensor))
        flat = from_last(tf.reshape(tensor, [-1]))
        return self.map(lambda _: tf.reshape(flat, sizes))


def empty_unless(condition: bool | tf.Tensor, tensor: tf.Tensor) -> tf.Tensor:
    """Returns the tensor if the condition holds, and otherwise a slice of it with no rows."""
    if condition is True:
        return tensor
    with on_host():
        end = tf.where(condition, [tf.int32.max], [0])
    with outside_xla():
        rows = tf.strided_slice(tensor, [0], end, [1])
    if tensor.shape.rank:
        rows.set_shape([None, *tensor.shape[1:]])
    return rows


def _zero_unless(condition: bool | tf.Tensor, tensor: tf.Tensor) -> tf.Tensor:
    if condition is True:
        return tensor
    return tf.where(condition, tensor, tf.zeros([], tensor.dtype))


def _swap_with_first(tensor: tf.Tensor, axis: int) -> tf.Tensor:
    if axis == 0:
        return tensor
    order = list(range(tensor.shape.rank))
    order[0], order[axis] = axis, 0
    return tf.transpose(tensor, order)
