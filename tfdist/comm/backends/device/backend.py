"""The device backend: collectives between the first devices of all ranks, without a copy to the
host.
"""

from collections.abc import Callable, Sequence

import numpy as np
import tensorflow as tf

from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.device.collectives import Collectives
from tfdist.comm.backends.p2p.backend import PlannedSubgroup
from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.tensors import lengths_of

_MIN_ROWS = 16
_LENGTHS_PER_OCTAVE = 8


class DeviceBackend(Backend):
    """Sends tensors by TensorFlow's collectives, in a job that was started for a backend of the
    host.

    Args:
        host: That backend, which still carries the lengths of all-gathers, and integers.
        collectives: Of this rank's devices.
        rank: This process's rank.
    """

    in_order = has_subgroups = True
    # TensorFlow has no collective for int32 on GPUs.
    sum_dtypes = frozenset({"float32", "float64", "int64"})

    def __init__(self, host: Backend, collectives: Collectives, rank: int) -> None:
        self.name = host.name
        self.size = host.size
        self._host = host
        self._collectives = collectives
        self._rank = rank
        self._world = DeviceSubgroup(collectives, [range(self.size)], rank, None)

    @property
    def host(self) -> Backend:
        return self._host

    def all_reduce(self, tensors: list[tf.Tensor], name: str) -> list[tf.Tensor]:
        totals = [
            self._world.all_reduce(tf.reshape(tensor, [-1]), f"{name}.{index}")
            for index, tensor in enumerate(tensors)
        ]
        return [
            tf.reshape(total, tf.shape(tensor))
            for total, tensor in zip(totals, tensors, strict=True)
        ]

    def all_gather(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        """Floats and messages of one length stay on the device.

        The rest are counts and indices, which the host needs.
        """
        lengths = lengths_of(tensor)
        if lengths is not None and lengths.shape.rank == 0:
            return tf.reshape(
                self._world.all_gather(tf.reshape(tensor, [-1]), name), [-1, *tensor.shape[1:]]
            )
        if tensor.dtype.is_floating:
            sent = tensor if tensor.dtype.size >= 4 else tf.cast(tensor, tf.float32)
            return tf.cast(self._all_gather_padded(sent, lengths, name), tensor.dtype)
        return self._host.all_gather(tensor, name)

    def _all_gather_padded(
        self, tensor: tf.Tensor, lengths: tf.Tensor | None, name: str
    ) -> tf.Tensor:
        """Pads to one of a few lengths: TensorFlow gathers equal shapes only, and keeps a record of
        each that it has seen.
        """
        shape = tf.shape(tensor, tf.int64)
        with tf.device("CPU:0"):
            lengths = self._host.all_gather(shape[:1], name) if lengths is None else lengths
            rows = _padded_length(tf.reduce_max(lengths))
            missing, whole = (
                tf.concat([[count], shape[1:]], 0) for count in (rows - shape[0], rows * self.size)
            )
            kept = tf.where(tf.reshape(tf.sequence_mask(lengths, rows), [-1]))[:, 0]
            is_empty = tf.reduce_prod(whole) == 0
            # A collective takes no empty tensor.
            filler = tf.cast(is_empty, tf.int64)[None] * _MIN_ROWS
            length = tf.reduce_prod(whole)[None]
        padded = tf.reshape(tf.concat([tensor, tf.zeros(missing, tensor.dtype)], 0), [-1])
        gathered = self._world.all_gather(
            tf.concat([padded, tf.zeros(filler, tensor.dtype)], 0), name
        )
        result = tf.gather(
            tf.reshape(tf.slice(gathered, np.zeros(1, np.int64), length), whole), kept
        )
        result.set_shape([None, *tensor.shape[1:]])
        return result

    def group(self, groups: Sequence[Sequence[int]]) -> Subgroup:
        transport = self._host.transport
        on_host = (
            PlannedSubgroup(transport.among(groups))
            if transport is not None and max(map(len, groups)) > 2
            else None
        )
        return DeviceSubgroup(self._collectives, groups, self._rank, on_host)


class DeviceSubgroup(Subgroup):
    """Collectives among the first devices of some ranks; `on_host` is the same group, for the
    all-to-all of more than two.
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

    def reduce_scatter(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        if self.size == 1:
            return tensor
        shards = self._permuted(tensor, self._order)
        if "GPU" not in self._device:  # only NCCL has a reduce-scatter
            return tf.reshape(self.all_reduce(shards, name), [self.size, -1])[
                self._order.index(self.rank)
            ]
        return _of_length(self._group.reduce_scatter([shards], name)[0], tensor, 1 / self.size)

    def all_reduce(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        return tensor if self.size == 1 else self._group.all_reduce([tensor], name)[0]

    def all_gather(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        def gather(words: tf.Tensor) -> tf.Tensor:
            return self._permuted(
                self._group.all_gather([words], name)[0], np.argsort(self._order).tolist()
            )

        return (
            tensor if self.size == 1 else _of_length(_as_words(gather, tensor), tensor, self.size)
        )

    def all_to_all(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        """Not TensorFlow's, which over NCCL exchanges among the GPUs of one process only
        (`kAllToAll` in its nccl_manager.cc).
        """
        if self.size == 1:
            return tensor
        if self._on_host is not None:
            with tf.device("CPU:0"):
                return tf.ensure_shape(self._on_host.all_to_all(tensor, name), tensor.shape)

        def swap(words: tf.Tensor) -> tf.Tensor:
            rows = tf.unstack(tf.reshape(words, [2, -1]))
            other = 1 - self.rank
            rows[other] = tf.reshape(self.all_gather(rows[other], name), [2, -1])[other]
            return tf.concat(rows, 0)

        return tf.ensure_shape(tf.reshape(_as_words(swap, tensor), [2, -1]), tensor.shape)

    def _permuted(self, flat: tf.Tensor, order: list[int]) -> tf.Tensor:
        """Reorders the equal shards of a flat tensor."""
        return (
            flat
            if order == sorted(order)
            else tf.reshape(tf.gather(tf.reshape(flat, [self.size, -1]), order), [-1])
        )


def _as_words(collective: Callable[[tf.Tensor], tf.Tensor], tensor: tf.Tensor) -> tf.Tensor:
    """Runs a collective that only copies; shorter dtypes, which it refuses, travel as float32.

    The result is flat.
    """
    if tensor.dtype.size >= 4:
        return tf.reshape(collective(tf.reshape(tensor, [-1])), [-1])
    words = tf.bitcast(tf.reshape(tensor, [-1, 4 // tensor.dtype.size]), tf.float32)
    return tf.reshape(tf.bitcast(collective(words), tensor.dtype), [-1])


def _of_length(result: tf.Tensor, given: tf.Tensor, growth: float) -> tf.Tensor:
    result.set_shape([None if given.shape[0] is None else round(given.shape[0] * growth)])
    return result


def _padded_length(rows: tf.Tensor) -> tf.Tensor:
    """Rounds up by an eighth at most, to a multiple of `_MIN_ROWS`."""
    rows = tf.maximum(rows, 1)
    powers = tf.constant([2**exponent for exponent in range(40)], tf.int64)
    step = tf.reduce_max(
        tf.where(powers * _LENGTHS_PER_OCTAVE <= rows, powers, tf.zeros_like(powers))
    )
    step = tf.maximum(step, _MIN_ROWS)
    return (rows + step - 1) // step * step
