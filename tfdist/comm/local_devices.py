"""Sums and copies between the devices of one process."""

import itertools
from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist.comm.backends.device.collectives import CollectiveGroup
from tfdist.comm.reducers.base import sum_copies
from tfdist.comm.reducers.oversized import reduce_in_parts
from tfdist.comm.reducers.packing import join, split
from tfdist.comm.tensors import Copies, copies_of, size_bytes, with_copies
from tfdist.plans.buckets import plan_gradients, plan_large_buckets
from tfdist.plans.segments import plan_cuts
from tfdist.xla.scopes import cut_backward_pass, is_compiled, is_compiled_for_gpus

_REDUCED = (tf.float32, tf.float64, tf.int64)


class LocalDevices:
    """Sums the values of a process's devices on the first device, without collectives.

    TensorFlow copies the sum from there to the other devices. On CPUs, nothing is faster.

    Attributes:
        first: The device for work that a rank does once for all its replicas; "" lets TensorFlow
            choose.
    """

    first = ""

    def all_reduce(self, values: list[Copies], *, overlaps: bool = False) -> list[tf.Tensor]:
        """Sums each value's copies, of which each device has one.

        With `overlaps`, a subclass may send some values while the backward pass still computes the
        others.
        """
        return sum_copies(values)

    def concatenate(self, tensors: Sequence[tf.Tensor]) -> tf.Tensor:
        """Concatenates the tensors of all devices along axis 0, on the first device."""
        return tf.concat(list(tensors), 0)

    def broadcast(self, tensors: list[tf.Tensor]) -> list[tf.Tensor]:
        """Returns the same tensors, where possible with a copy on each device: see `copies_of`."""
        return tensors


class LocalCollectives(LocalDevices):
    """Sums over a process's devices with collectives, which leave the result on every device.

    These collectives would block in eager code, which therefore sums on the first device.
    """

    def __init__(self, group: CollectiveGroup, fusion_bytes: int) -> None:
        self._group = group
        self._fusion_bytes = fusion_bytes
        self.first = group.devices[0]

    def all_reduce(self, values: list[Copies], *, overlaps: bool = False) -> list[tf.Tensor]:
        return reduce_in_parts(values, lambda parts: self._all_reduce(parts, overlaps=overlaps))

    def _all_reduce(self, values: list[Copies], *, overlaps: bool) -> list[tf.Tensor]:
        totals: dict[int, tf.Tensor] = {}
        sent = [
            index
            for index, copies in enumerate(values)
            if len(copies) > 1 and self._takes(copies[0])
        ]
        firsts = [values[index][0] for index in sent]
        plan_buckets = plan_large_buckets if is_compiled_for_gpus() else plan_gradients
        plan = plan_buckets(
            list(map(size_bytes, firsts)),
            [first.dtype.name for first in firsts],
            self._fusion_bytes,
        )
        values = list(values)
        buckets = [[sent[position] for position in bucket] for bucket in plan]
        if overlaps and is_compiled():
            sizes_bytes = [size_bytes(copies[0]) for copies in values]
            parts = plan_cuts(buckets, sizes_bytes, self._fusion_bytes)
            cut_backward_pass(values, parts, waits=True)
        for bucket in buckets:
            bucket_values = [values[index] for index in bucket]
            packed = join_on_devices(self._group.devices, bucket_values)
            sums = self._group.all_reduce(packed, "tfdist.local")
            totals.update(zip(bucket, split_on_devices(sums, bucket_values), strict=True))
        return [
            totals[index] if index in totals else sum_copies([copies])[0]
            for index, copies in enumerate(values)
        ]

    def concatenate(self, tensors: Sequence[tf.Tensor]) -> tf.Tensor:
        """Concatenates the tensors by padding each with zeros and all-reducing them.

        TensorFlow's all-gather needs equal lengths, and reorders GPUs.
        """
        if len(tensors) == 1 or not self._takes(tensors[0]):
            return super().concatenate(tensors)
        shapes = [
            _on(device, tf.shape, tensor)
            for device, tensor in zip(self._group.devices, tensors, strict=True)
        ]
        padded = []
        for index, device in enumerate(self._group.devices):
            with tf.device(device):
                parts = [
                    tensors[index] if at == index else tf.zeros(shape, tensors[0].dtype)
                    for at, shape in enumerate(shapes)
                ]
                padded.append([tf.concat(parts, 0)])
        return self.all_reduce([list(itertools.chain(*padded))])[0]

    def broadcast(self, tensors: list[tf.Tensor]) -> list[tf.Tensor]:
        """Broadcasts by an all-reduce with zeros.

        TensorFlow's broadcast operation takes no ordering token.
        """
        sent = [
            index
            for index, tensor in enumerate(tensors)
            if copies_of(tensor) is None and self._takes(tensor)
        ]
        values = []
        for index in sent:
            zeros = [_zeros_on(device, tensors[index]) for device in self._group.devices[1:]]
            values.append([tensors[index], *zeros])
        results = dict(zip(sent, self.all_reduce(values), strict=True))
        return [results.get(index, tensor) for index, tensor in enumerate(tensors)]

    def _takes(self, tensor: tf.Tensor) -> bool:
        return self._group.size > 1 and not tf.executing_eagerly() and tensor.dtype in _REDUCED


def join_on_devices(devices: Sequence[str], values: list[Copies]) -> list[tf.Tensor]:
    """Joins each device's copies of a bucket into one flat tensor.

    A zero is appended, because collectives refuse empty tensors.
    """
    packed = []
    for device, copies in zip(devices, zip(*values, strict=True), strict=True):
        with tf.device(device):
            packed.append(join([*copies, tf.zeros([1], copies[0].dtype)]))
    return packed


def split_on_devices(totals: Sequence[tf.Tensor], values: list[Copies]) -> list[tf.Tensor]:
    """Undoes `join_on_devices`; returns the first device's results, with their copies."""
    parts = []
    for total, like in zip(totals, zip(*values, strict=True), strict=True):
        with tf.device(total.device):
            parts.append(split(total, [*like, tf.zeros([1])])[:-1])
    return [with_copies(copies) for copies in zip(*parts, strict=True)]


def _zeros_on(device: str, like: tf.Tensor) -> tf.Tensor:
    shape = like.shape if like.shape.is_fully_defined() else _on(like.device, tf.shape, like)
    return _on(device, tf.zeros, shape, like.dtype)


def _on(device: str, operation: Callable[..., tf.Tensor], *arguments: object) -> tf.Tensor:
    with tf.device(device):
        return operation(*arguments)
