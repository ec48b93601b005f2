"""Collectives between the first devices of all ranks, without a copy to the host."""

from collections.abc import Callable, Sequence

import numpy as np
import tensorflow as tf

from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.device.collectives import Collectives
from tfdist.comm.backends.p2p.backend import PlannedSubgroup
from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.tensors import lengths_of, shape_on_host
from tfdist.xla.scopes import outside_xla, without_gpu_wait

_MIN_ROWS = 16
_LENGTHS_PER_OCTAVE = 8


class DeviceBackend(Backend):
    """A backend that adds TensorFlow's collectives to a job started with a host backend.

    Args:
        host: The host backend, which still carries integers and the lengths of all-gathers.
        collectives: The collectives of this rank's devices.
        rank: This process's rank.
    """

    in_order = True
    gathers_equal_lengths = True
    has_subgroups = True
    # TensorFlow has no collective for int32 on GPUs.
    sum_dtypes = frozenset({"float32", "float64", "int64"})

    def __init__(self, host: Backend, collectives: Collectives, rank: int) -> None:
        self.name = host.name
        self.size = host.size
        self._host = host
        self._collectives = collectives
        self._rank = rank
        self._world = DeviceSubgroup(collectives, [range(self.size)], rank, None)
        self.device_subgroups: list[Subgroup] = [self._world]

    @property
    def host(self) -> Backend:
        return self._host

    def once_queued(self, awaited: list[tf.Tensor]) -> list[tf.Tensor]:
        # TensorFlow queues a collective from other threads, and does not signal it. A check for
        # aborts is a collective too, so it takes as long. Only the overlap depends on this.
        with outside_xla(), without_gpu_wait():
            return [self._collectives.abort_check.run_after(awaited)]

    def all_reduce(self, tensors: list[tf.Tensor], name: str) -> list[tf.Tensor]:
        # The host would wait for a reshaped bucket once more, after waiting for its segment.
        flat = [x if x.shape.rank == 1 else tf.reshape(x, [-1]) for x in tensors]
        totals = [
            self._world.all_reduce(tensor, f"{name}.{index}") for index, tensor in enumerate(flat)
        ]
        return [
            total if tensor.shape.rank == 1 else tf.reshape(total, tf.shape(tensor, tf.int64))
            for total, tensor in zip(totals, tensors, strict=True)
        ]

    def all_gather(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        """Gathers on the device if the tensor is a float, or has the same length on all ranks.

        Other tensors are counts and indices, which the host needs, so the host backend gathers
        them.
        """
        lengths = lengths_of(tensor)
        if lengths is not None and lengths.shape.rank == 0:
            gathered = self._world.all_gather(tf.reshape(tensor, [-1]), name)
            return tf.reshape(gathered, [-1, *tensor.shape[1:]])
        if tensor.dtype.is_floating:
            sent = tensor if tensor.dtype.size >= 4 else tf.cast(tensor, tf.float32)
            return tf.cast(self._all_gather_padded(sent, lengths, name), tensor.dtype)
        return self._host.all_gather(tensor, name)

    def _all_gather_padded(
        self, tensor: tf.Tensor, lengths: tf.Tensor | None, name: str
    ) -> tf.Tensor:
        """All-gathers tensors of unequal lengths by padding them to one of a few lengths.

        TensorFlow gathers only equal shapes, and keeps a record of each shape it has seen.
        """
        shape = shape_on_host(tensor)
        with tf.device("CPU:0"):
            if lengths is None:
                lengths = self._host.all_gather(shape[:1], name)
            rows = padded_length(tf.reduce_max(lengths))
            row_length = tf.reduce_prod(shape[1:])
            # A collective takes no empty tensor.
            sent_length = tf.maximum(rows * row_length, 1)
            own_length = shape[0] * row_length
            missing = (sent_length - own_length)[None]
            kept = lengths * row_length
            sizes = tf.reshape(tf.stack([kept, sent_length - kept], 1), [-1])
            full_shape = tf.concat([[tf.reduce_sum(lengths)], shape[1:]], 0)
        padded = tf.concat([tf.reshape(tensor, [-1]), tf.zeros(missing, tensor.dtype)], 0)
        gathered = self._world.all_gather(padded, name)
        # Unlike indices, sizes stay on the host, which would wait for a copy.
        parts = tf.split(gathered, sizes, num=2 * self.size)
        result = tf.reshape(tf.concat(parts[::2], 0), full_shape)
        result.set_shape([None, *tensor.shape[1:]])
        return result

    def group(self, groups: Sequence[Sequence[int]]) -> Subgroup:
        transport = self._host.transport
        if transport is not None and max(map(len, groups)) > 2:
            on_host = PlannedSubgroup(transport.among(groups))
        else:
            on_host = None
        subgroup = DeviceSubgroup(self._collectives, groups, self._rank, on_host)
        self.device_subgroups.append(subgroup)
        return subgroup


class DeviceSubgroup(Subgroup):
    """Collectives among the first devices of some ranks.

    `on_host` is the same group on the host backend, for an all-to-all of more than two ranks.
    """

    def __init__(
        self,
        collectives: Collectives,
        groups: Sequence[Sequence[int]],
        rank: int,
        on_host: Subgroup | None,
    ) -> None:
        number, ranks = next(
            (number, list(ranks)) for number, ranks in enumerate(groups) if rank in ranks
        )
        self.size = len(ranks)
        self.rank = ranks.index(rank)
        self._device = collectives.devices[0]
        self._on_host = on_host
        self._group = collectives.group([self._device], self.size, number, len(groups))
        # TensorFlow orders the members by name, so that task 10 precedes task 2. Asking also
        # connects them before the first step.
        self._order = [0]
        if self.size > 1:
            with tf.init_scope():
                (order,) = self._group.all_gather(
                    [tf.constant([self.rank], tf.float32)], "tfdist.order"
                )
            self._order = [int(member) for member in order.numpy()]

    @property
    def position(self) -> int:
        """This rank's position in TensorFlow's order of the members."""
        return self._order.index(self.rank)

    def reduce_scatter(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        if self.size == 1:
            return tensor
        shards = self._permuted(tensor, self._order)
        if "GPU" not in self._device:  # only NCCL has a reduce-scatter
            totals = tf.reshape(self.all_reduce(shards, name), [self.size, -1])
            return totals[self.position]
        return _of_length(self._group.reduce_scatter([shards], name)[0], tensor, 1 / self.size)

    def all_reduce(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        if self.size == 1:
            return tensor
        return self._group.all_reduce([tensor], name)[0]

    def all_gather(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        def gather(flat: tf.Tensor) -> tf.Tensor:
            gathered = self._group.all_gather([flat], name)[0]
            return self._permuted(gathered, np.argsort(self._order).tolist())

        if self.size == 1:
            return tensor
        return _of_length(_as_words(gather, tensor), tensor, self.size)

    def all_to_all(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        """Exchanges rows through the host, or by an all-gather between two ranks.

        TensorFlow's all-to-all over NCCL reaches only the GPUs of one process (`kAllToAll` in its
        nccl_manager.cc).
        """
        if self.size == 1:
            return tensor
        if self._on_host is not None:
            with tf.device("CPU:0"):
                return tf.ensure_shape(self._on_host.all_to_all(tensor, name), tensor.shape)

        def swap(flat: tf.Tensor) -> tf.Tensor:
            rows = tf.unstack(tf.reshape(flat, [2, -1]))
            other = 1 - self.rank
            rows[other] = tf.reshape(self.all_gather(rows[other], name), [2, -1])[other]
            return tf.concat(rows, 0)

        return tf.ensure_shape(tf.reshape(_as_words(swap, tensor), [2, -1]), tensor.shape)

    def _permuted(self, flat: tf.Tensor, order: list[int]) -> tf.Tensor:
        """Reorders the equal shards of a flat tensor."""
        if order == sorted(order):
            return flat
        return tf.reshape(tf.gather(tf.reshape(flat, [self.size, -1]), order), [-1])


def _as_words(collective: Callable[[tf.Tensor], tf.Tensor], tensor: tf.Tensor) -> tf.Tensor:
    """Runs a collective that only copies data, and returns its flat result.

    TensorFlow's collectives refuse dtypes of fewer than 4 bytes, so those are bitcast to float32
    and back.
    """
    if tensor.dtype.size >= 4:
        return tf.reshape(collective(tf.reshape(tensor, [-1])), [-1])
    flat = tf.bitcast(tf.reshape(tensor, [-1, 4 // tensor.dtype.size]), tf.float32)
    return tf.reshape(tf.bitcast(collective(flat), tensor.dtype), [-1])


def _of_length(result: tf.Tensor, source: tf.Tensor, growth: float) -> tf.Tensor:
    result.set_shape([None if source.shape[0] is None else round(source.shape[0] * growth)])
    return result


def padded_length(rows: tf.Tensor) -> tf.Tensor:
    """Rounds a number of rows up to one of a few lengths, all multiples of `_MIN_ROWS`.

    The padding is at most an eighth of the rows, or `_MIN_ROWS` if that is more.
    """
    rows = tf.maximum(rows, 1)
    powers = tf.constant([2**exponent for exponent in range(40)], tf.int64)
    step = tf.reduce_max(
        tf.where(powers * _LENGTHS_PER_OCTAVE <= rows, powers, tf.zeros_like(powers))
    )
    step = tf.maximum(step, _MIN_ROWS)
    return (rows + step - 1) // step * step
