"""Reads batches of dense tensors from a `tf.data` iterator, with less Python than `get_next`.

For each batch, `get_next` creates an executor and inspects the element spec anew. That is a
noticeable part of a step of a few milliseconds.
"""

from collections.abc import Callable, Iterator

import tensorflow as tf
from tensorflow.python.eager import context

_Pack = Callable[[Iterator[tf.Tensor]], object]


def dense_reader(iterator: tf.data.Iterator) -> Callable[[], object]:
    """Returns a function that does what `iterator.get_next` does."""
    pack = _packer(iterator.element_spec)
    if pack is None:
        return iterator.get_next
    specs = tf.nest.flatten(iterator.element_spec)
    dtypes = [spec.dtype for spec in specs]
    shapes = [spec.shape for spec in specs]

    def read() -> object:
        # An asynchronous executor would report the end of the data too late.
        if not tf.executing_eagerly() or context.is_async():
            return iterator.get_next()
        tensors = tf.raw_ops.IteratorGetNext(
            iterator=iterator._iterator_resource, output_types=dtypes, output_shapes=shapes
        )
        return pack(iter(tensors))

    return read


def _packer(spec: object) -> _Pack | None:
    """Returns a function that packs flat tensors into the structure of `spec`.

    Returns None unless `spec` consists only of plain tuples, dicts and dense tensors.
    """
    if type(spec) is tf.TensorSpec:
        return next
    if type(spec) is tuple:
        items = [pack for part in spec if (pack := _packer(part))]
        if len(items) == len(spec):
            return lambda tensors: tuple([pack(tensors) for pack in items])
    if type(spec) is dict:
        # The tensors come in the order of the sorted keys; `spec |` restores the dict's order.
        values = {key: pack for key in sorted(spec) if (pack := _packer(spec[key]))}
        if len(values) == len(spec):
            return lambda tensors: spec | {key: pack(tensors) for key, pack in values.items()}
    return None
