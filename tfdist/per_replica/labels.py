"""Tells the analysis how a tensor depends on the batch. A label changes no computation."""

import tensorflow as tf

from tfdist.per_replica.dataflow.assumptions import COMPOSITE
from tfdist.per_replica.dataflow.dependence import Dependence, Form
from tfdist.per_replica.dataflow.operations import label, label_of


def label_samples(batch: object) -> None:
    """Tells the analysis that the tensors of a batch hold samples."""
    for component in tf.nest.flatten(batch):
        _label_component(component)


def _label_component(value: object) -> None:
    if isinstance(value, tf.Tensor) and value.shape.rank != 0:
        label(value, Dependence(Form.SAMPLES))
    elif isinstance(value, tf.RaggedTensor):
        for component in tf.nest.flatten(value, expand_composites=True):
            label(component, Dependence(Form.SAMPLES, is_regular=False, assumption=COMPOSITE))
    elif isinstance(value, tf.SparseTensor):
        for component in (value.indices, value.values):
            label(component, Dependence(Form.SAMPLES, is_regular=False, assumption=COMPOSITE))
        other_degrees = [0.0] * ((value.shape.rank or 1) - 1)
        label(value.dense_shape, Dependence(Form.SIZE, degrees=(1.0, *other_degrees)))


def label_replicated(tensor: tf.Tensor) -> None:
    """Declares that a tensor is the same on all replicas and in one process."""
    label(tensor, Dependence())


def label_share(tensor: tf.Tensor) -> None:
    """Declares that a number is proportional to the replica's batch size."""
    label(tensor, Dependence(degree=1))


def label_reciprocal(tensor: tf.Tensor, share: tf.Tensor) -> None:
    """Declares that a number is the reciprocal of a share."""
    label(tensor, Dependence(degree=-(label_of(share) or Dependence()).degree))


def label_mean(tensor: tf.Tensor) -> None:
    """Declares that the replicas' values, averaged by sample count, are that of one process."""
    label(tensor, Dependence(Form.PARTIAL))


def label_sum(tensor: tf.Tensor) -> None:
    """Declares that the replicas' values add up to that of one process."""
    label(tensor, Dependence(Form.PARTIAL, degree=1))
