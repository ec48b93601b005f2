"""Corrects the collectives that a step calls itself."""

from collections.abc import Callable

import tensorflow as tf

from tfdist.comm.tensors import scale
from tfdist.per_replica.dataflow.corrector import Corrector, using
from tfdist.per_replica.dataflow.operations import label
from tfdist.per_replica.labels import label_replicated


def corrected_all_gather(
    current: Corrector,
    gather: Callable[[object], object],
    value: object,
    without_dummy: Callable[[tf.Tensor], tf.Tensor],
) -> object:
    """Gathers the values that one process would have. This is a collective of all replicas."""
    share = current.replica.share if current.replica.averages else 1.0
    inputs = tf.nest.map_structure(
        lambda part: current.exact(tf.convert_to_tensor(part)).tensor, value
    )
    inputs = tf.nest.map_structure(without_dummy, inputs)
    with using(None):
        # TensorFlow sums the replicas' gradients of the result before an averaging step has
        # weighted them, so they are weighted for that sum.
        inputs = tf.nest.map_structure(
            lambda part: _scale_gradient(part, tf.math.reciprocal_no_nan(share)), inputs
        )
        gathered = tf.nest.map_structure(lambda part: _scale_gradient(part, share), gather(inputs))
    for part in tf.nest.flatten(gathered):
        label_replicated(part)
    return gathered


def corrected_all_reduce(
    current: Corrector, reduce: Callable[[object], object], value: object, *, is_mean: bool
) -> object:
    """Reduces values, weighted for uneven shards. This is a collective of all replicas."""
    prepared = [current.for_all_reduce(part, is_mean=is_mean) for part in tf.nest.flatten(value)]
    inputs, dependences = zip(*prepared, strict=True)
    with using(None):
        results = tf.nest.flatten(reduce(list(inputs)))
    for result, dependence in zip(results, dependences, strict=True):
        if isinstance(result, tf.IndexedSlices):
            label_replicated(result.indices)
        label(getattr(result, "values", result), dependence)
    return tf.nest.pack_sequence_as(value, results)


def _scale_gradient(tensor: tf.Tensor, factor: tf.Tensor | float) -> tf.Tensor:
    """Returns a tensor unchanged, but multiplies its gradient by a factor."""
    if not tensor.dtype.is_floating:
        return tensor

    @tf.custom_gradient
    def identity(value: tf.Tensor) -> tuple[tf.Tensor, Callable[[tf.Tensor], object]]:
        return tf.identity(value), lambda gradient: scale(gradient, factor)

    return identity(tensor)
