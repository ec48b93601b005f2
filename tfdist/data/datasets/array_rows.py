"""Gathers only this rank's rows of the arrays that are passed to a Keras method.

Keras turns arrays into a dataset that gathers each batch by its indices. Sharding the gathered
batch would make every rank copy all of its rows, so the indices are sharded instead.
"""

import math

import tensorflow as tf

from tfdist.data.analysis.chain import kind_of
from tfdist.graph.user_code import is_keras_module

_SMALL_ROW_BYTES = 256


def indices_and_arrays(dataset: tf.data.Dataset) -> tf.data.Dataset | None:
    """Returns the input of the `map` with which Keras gathers batches from dense arrays.

    Each element of that input is a pair: the indices of a batch, and the whole arrays. Returns None
    if Keras has not made the dataset in this way, or if all rows are too small to be worth it.
    """
    while kind_of(dataset) in ("options", "prefetch"):
        (dataset,) = dataset._inputs()
    function = dataset._map_func._func if kind_of(dataset) == "map" else None
    is_gather = getattr(function, "__name__", "") == "grab_batch"
    if not is_gather or not is_keras_module(function.__module__):
        return None

    (pairs,) = dataset._inputs()
    batch = tf.nest.flatten(dataset.element_spec)
    is_dense = all(isinstance(spec, tf.TensorSpec) for spec in batch)
    if kind_of(pairs) != "zip" or not is_dense or all(map(_has_small_rows, batch)):
        return None
    return pairs


def gather_rows(arrays: object, indices: tf.Tensor) -> object:
    """Returns some samples of nested arrays."""
    return tf.nest.map_structure(lambda array: tf.gather(array, indices), arrays)


def compared_rows(arrays: object, indices: tf.Tensor) -> object:
    """Returns the rows of a batch that ranks compare.

    If an array has small rows, such as labels, all rows of the batch are compared. For any other
    array, only the first row of the batch is compared.
    """
    return tf.nest.map_structure(
        lambda array: tf.gather(array, indices if _has_small_rows(array) else indices[:1]), arrays
    )


def _has_small_rows(array: tf.Tensor | tf.TensorSpec) -> bool:
    shape = [length or 1 for length in array.shape[1:]] if array.shape.rank else []
    return math.prod(shape) * array.dtype.size <= _SMALL_ROW_BYTES
