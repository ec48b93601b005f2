"""The device backend: collectives between the first devices of all ranks, without a copy to the host."""

from collections.abc import Callable, Sequence

import numpy as np
import tensorflow as tf

from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.device.collectives import Collectives
from tfdist.comm.backends.subgroup import Subgroup
from tfdist.errors import LaunchError

_MIN_ROWS = 16
_LENGTHS_PER_OCTAVE = 8


class DeviceBackend(Backend):
    """Sends tensors by TensorFlow's collectives, in a job that was started for a backend of the host.

    Args:
        host: That backend, which still carries the lengths of all-gathers, and integers.
        collectives: Of this rank's devices.
        rank: This process's rank.
    """

    in_order = has_subgroups = True
    sum_dtypes = frozenset({"float32", "float64", "int64"})  # TensorFlow has no collective for int32 on GPUs

    def __init__(self, host: Backend, collectives: Collectives, rank: int) -> None:
        self.name, self.size, self._host = host.name, host.size, host
        self._collectives, self._rank = collectives, rank
        self._world = self.group([range(self.size)])

    @property
    def host(self) -> Backend:
        return self._host

    def all_reduce(self, tensors: list[tf.Tensor], name: str) -> list[tf.Tensor]:
        totals = [self._world.all_reduce(tf.reshape(tensor, [-1]), f"{name}.{index}") for index, tensor in enumerate(tensors)]
        return [tf.reshape(total, tf.shape(tensor)) for total, tensor in zip(totals, tensors, strict=True)]

    def all_gather(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        """Floats and rows of bytes stay on the device. The rest are counts and indices, which TensorFlow needs on the host."""
        if tensor.dtype.is_floating:
            sent = tensor if tensor.dtype.size >= 4 else tf.cast(tensor, tf.float32)
            return tf.cast(self._all_gather_padded(sent, name), tensor.dtype)
        width = tensor.shape[1] if tensor.dtype == tf.uint8 and tensor.shape.rank == 2 else None
        if not width:
            return self._host.all_gather(tensor, name)
        words = -(-width // 4)  # few operations have GPU kernels for bytes
        rows = tf.concat([tensor, tf.zeros([tf.shape(tensor)[0], 4 * words - width], tf.uint8)], 1)
        gathered = self._all_gather_padded(tf.bitcast(tf.reshape(rows, [-1, words, 4]), tf.float32), name)
        return tf.reshape(tf.bitcast(gathered, tf.uint8), [-1, 4 * words])[:, :width]

    def _all_gather_padded(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        """Pads to one of a few lengths: TensorFlow gathers equal shapes only, and keeps a record of each that it has seen."""
        shape = tf.shape(tensor, tf.int64)
        with tf.device("CPU:0"):
            lengths = self._host.all_gather(shape[:1], name)
            rows = _padded_length(tf.reduce_max(lengths))
            missing, whole = (tf.concat([[count], shape[1:]], 0) for count in (rows - shape[0], rows * self.size))
            kept = tf.where(tf.reshape(tf.sequence_mask(lengths, rows), [-1]))[:, 0]
            is_empty = tf.reduce_prod(whole) == 0
            filler = tf.cast(is_empty, tf.int64)[None] * _MIN_ROWS  # a collective takes no empty tensor
            length = tf.reduce_prod(whole)[None]
        padded = tf.reshape(tf.concat([tensor, tf.zeros(missing, tensor.dtype)], 0), [-1])
        gathered = self._world.all_gather(tf.concat([padded, tf.zeros(filler, tensor.dtype)], 0), name)
        result = tf.gather(tf.reshape(tf.slice(gathered, np.zeros(1, np.int64), length), whole), kept)
        result.set_shape([None, *tensor.shape[1:]])
        return result

    def group(self, groups: Sequence[Sequence[int]]) -> Subgroup:
        return DeviceSubgroup(self._collectives, groups, self._rank)


class DeviceSubgroup(Subgroup):
    """Collectives among the first devices of some ranks."""

    def __init__(self, collectives: Collectives, groups: Sequence[Sequence[int]], rank: int) -> None:
        number, ranks = next((number, list(ranks)) for number, ranks in enumerate(groups) if rank in ranks)
        self.size, self.rank, self._device = len(ranks), ranks.index(rank), collectives.devices[0]
        self._group = collectives.group([self._device], self.size, number, len(groups))
        # TensorFlow numbers the members itself. This also connects them now, and not in the first step.
        with tf.init_scope():
            order = self.all_gather(tf.constant([rank], tf.float32), "tfdist.order").numpy().tolist()
        if order != ranks:
            raise LaunchError("TensorFlow has ordered the ranks in another way: set TFDIST_COLLECTIVES=host.", order=order)

    def reduce_scatter(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        if self.size == 1:
            return tensor
        if "GPU" not in self._device:
            return tf.reshape(self.all_reduce(tensor, name), [self.size, -1])[self.rank]
        return _of_length(self._group.reduce_scatter([tensor], name)[0], tensor, 1 / self.size)

    def all_reduce(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        return tensor if self.size == 1 else self._group.all_reduce([tensor], name)[0]

    def all_gather(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        if self.size == 1:
            return tensor
        return _of_length(_as_words(lambda words: self._group.all_gather([words], name)[0], tensor), tensor, self.size)

    def all_to_all(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        if self.size == 1:
            return tensor

        def exchange(words: tf.Tensor) -> tf.Tensor:
            return self._group.all_to_all([tf.reshape(words, [self.size, -1])], name)[0]

        return tf.ensure_shape(tf.reshape(_as_words(exchange, tensor), [self.size, -1]), tensor.shape)


def _as_words(collective: Callable[[tf.Tensor], tf.Tensor], tensor: tf.Tensor) -> tf.Tensor:
    """Runs a collective that only copies; shorter dtypes, which it refuses, travel as float32. The result is flat."""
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
    step = tf.reduce_max(tf.where(powers * _LENGTHS_PER_OCTAVE <= rows, powers, tf.zeros_like(powers)))
    step = tf.maximum(step, _MIN_ROWS)
    return (rows + step - 1) // step * step
