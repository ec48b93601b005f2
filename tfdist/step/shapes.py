"""Static shapes of gradients."""

from collections.abc import Iterable
from typing import TypeAlias

import tensorflow as tf

Gradient: TypeAlias = tf.Tensor | tf.IndexedSlices | tf.distribute.DistributedValues


def set_gradient_shapes(pairs: Iterable[tuple[Gradient, tf.Variable]]) -> None:
    """Gives each dense gradient the static shape of its variable, in place.

    Buckets are laid out by static shapes. TensorFlow cannot always infer them, and may infer different ones on different ranks.
    """
    for gradient, variable in pairs:
        for copy in gradient.values if isinstance(gradient, tf.distribute.DistributedValues) else (gradient,):
            if isinstance(copy, tf.Tensor):
                copy.set_shape(variable.shape)
