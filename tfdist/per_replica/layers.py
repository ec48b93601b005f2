"""Keeps the analysis from synchronizing batch normalization."""

from collections.abc import Callable

import tensorflow as tf

from tfdist.per_replica.dataflow.corrector import Corrector, using
from tfdist.per_replica.dataflow.operations import label


def normalize_locally(
    current: Corrector, normalize: Callable[[tf.Tensor], tf.Tensor], inputs: tf.Tensor
) -> tf.Tensor:
    """Calls a batch normalization, whose statistics are meant to be those of the replica."""
    exact = current.exact(inputs)
    with using(None):
        outputs = normalize(exact.tensor)
    label(outputs, exact.dependence.but(constants=None, is_constant=False, is_zero=False))
    return outputs
