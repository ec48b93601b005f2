"""Copies reduced values to the devices of their variables."""

from collections.abc import Sequence

import tensorflow as tf
from tensorflow.python.distribute import cross_device_ops, distribute_utils
from tensorflow.python.distribute.values import Mirrored

from tfdist.comm.local_devices import LocalDevices
from tfdist.comm.tensors import copies_of, Gradient
from tfdist.xla.placement import short_name


def mirror(
    totals: Sequence[Gradient | None], destinations: Sequence[object], local: LocalDevices
) -> list[Mirrored | Gradient | None]:
    """See `ProcessGroup.mirror`."""
    given = [total.values if isinstance(total, tf.IndexedSlices) else total for total in totals]
    found = iter(local.broadcast([tensor for tensor in given if tensor is not None]))
    pairs = zip(totals, destinations, strict=True)
    return [
        None if total is None else _mirrored(total, copies_of(next(found)), to)
        for total, to in pairs
    ]


def _mirrored(
    total: Gradient, copies: list[tf.Tensor] | None, destination: object
) -> Mirrored | Gradient:
    """Takes the copies that a collective has made, if they are on the right devices; else
    TensorFlow copies.
    """
    devices = (
        []
        if copies is None
        else list(map(short_name, cross_device_ops.get_devices_from(destination)))
    )
    if copies is None or devices != [short_name(copy.device) for copy in copies]:
        return cross_device_ops.simple_broadcast(total, destination, always_mirrored=True)
    if isinstance(total, tf.IndexedSlices):
        copies = [tf.IndexedSlices(copy, total.indices, total.dense_shape) for copy in copies]
    return distribute_utils.regroup(tuple(copies), wrap_class=Mirrored)
