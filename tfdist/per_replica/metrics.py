"""Corrects the arguments of metrics in a step that runs per replica."""

from __future__ import annotations

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import unwrap
from tfdist.per_replica.dataflow import sizes
from tfdist.per_replica.dataflow.corrector import Corrector
from tfdist.per_replica.dataflow.dependence import Form


def metric_contribution(
    current: Corrector, metric: keras.metrics.Metric, values: object, sample_weight: object = None
) -> tuple[object, object]:
    """Returns the value and weight that one replica contributes to a `Mean` or `Sum`."""
    if isinstance(values, tf.RaggedTensor | tf.SparseTensor):
        return values, sample_weight
    dtype = metric.dtype if tf.as_dtype(metric.dtype).is_floating else tf.float64
    tensor = tf.cast(unwrap(values), dtype)
    value = current.for_average(tensor)
    is_mean = isinstance(metric, keras.metrics.Mean)
    # A constant may have been computed from this replica's samples where Python sees their values
    # or their number.
    may_be_local = current.replica.has_static_sizes and value.dependence.is_constant
    if value.dependence.form is Form.SAMPLES or (may_be_local and tensor.shape.rank):
        if isinstance(sample_weight, tf.Tensor):
            sample_weight = current.exact(sample_weight).tensor
        if value.tensor is tensor:
            return values, sample_weight
        return value.tensor, sample_weight

    if not is_mean:
        if may_be_local:
            current.replica.warn(
                f"the metric {metric.name!r} is given a Python number, which each replica adds"
            )
            return values, sample_weight
        part = current.convert(tensor, lambda value: current.as_degree(value, 1))
        return part.tensor, sample_weight

    if sample_weight is None:
        share = current.replica.share if tensor.shape.rank else None
        return value.tensor, share

    weight = tf.convert_to_tensor(unwrap(sample_weight))
    dependence = current.convert(weight, lambda value: value).dependence
    if dependence.form is Form.SIZE:
        dependence = sizes.as_number(dependence)
    if dependence.form is Form.SHARED and (
        dependence.degree == 1 or current.replica.has_static_sizes
    ):
        return value.tensor, weight  # the number of samples
    weight = tf.cast(weight, tensor.dtype)
    weight = current.convert(weight, lambda value: current.as_degree(value, 1)).tensor
    if dependence.form is Form.SHARED:
        return value.tensor, weight
    return current.exact(tensor).tensor, weight


def metric_argument(current: Corrector, argument: tf.Tensor) -> tuple[tf.Tensor, bool]:
    """Returns an argument as one process has it, and whether all replicas have all of it."""
    value = current.exact(argument)
    may_be_local = current.replica.has_static_sizes and value.tensor is argument
    return value.tensor, value.dependence.form is Form.SHARED and not may_be_local
