"""Packs gradients and variables into the arrays that are sent."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import tensorflow as tf

from tfdist.comm.tensors import Gradient


class Trained(NamedTuple):
    """The weights that get a gradient in a step, by the kind of that gradient."""

    dense: list[tf.Variable]
    sparse: list[tf.Variable]

    @property
    def variables(self) -> list[tf.Variable]:
        return [*self.dense, *self.sparse]

    @property
    def dtype(self) -> tf.DType:
        """The dtype for packing: float64 if any of the weights is float64, and else float32."""
        is_double = any(variable.dtype == tf.float64 for variable in self.variables)
        return tf.float64 if is_double else tf.float32

    def is_same(self, other: Trained) -> bool:
        return [list(map(id, part)) for part in self] == [list(map(id, part)) for part in other]

    def unpack(self, packed: Sequence[tf.Tensor]) -> list[Gradient]:
        """Returns the gradients of `variables`, from the result of `pack_gradients`."""
        flat, *slices = packed
        sparse = [
            tf.IndexedSlices(
                tf.cast(values, variable.dtype), indices, tf.constant(variable.shape.as_list())
            )
            for variable, values, indices in zip(
                self.sparse, slices[::2], slices[1::2], strict=True
            )
        ]
        return [*split(flat, self.dense), *sparse]

    def specs(self) -> list[tf.TensorSpec]:
        """Describes the result of `pack_gradients`."""
        specs = [tf.TensorSpec([None], self.dtype)]
        for variable in self.sparse:
            specs.append(tf.TensorSpec([None, *variable.shape[1:]], self.dtype))
            specs.append(tf.TensorSpec([None], tf.int64))
        return specs


def pack_gradients(
    gradients: list[Gradient], variables: list[tf.Variable]
) -> tuple[Trained, list[tf.Tensor]]:
    """Packs all dense gradients into one tensor; each sparse one follows as values and indices."""
    trained = Trained([], [])
    dense = []
    sparse = []
    for gradient, variable in zip(gradients, variables, strict=True):
        if isinstance(gradient, tf.IndexedSlices):
            trained.sparse.append(variable)
            sparse.append(gradient)
        else:
            trained.dense.append(variable)
            dense.append(gradient)

    packed = [join(dense, trained.dtype)]
    for slices in sparse:
        packed += [tf.cast(slices.values, trained.dtype), tf.cast(slices.indices, tf.int64)]
    return trained, packed


def as_tensor(array: np.ndarray) -> tf.Tensor:
    """Wraps an array that nothing changes any more, on the CPU and without a copy."""
    return tf.__internal__.EagerTensor(array, "/device:CPU:0")


def join(values: Sequence[tf.Tensor | tf.Variable], dtype: tf.DType) -> tf.Tensor:
    """Returns all elements in one vector."""
    if not values:
        return tf.zeros([0], dtype)
    return tf.concat([tf.cast(tf.reshape(value, [-1]), dtype) for value in values], 0)


def split(flat: tf.Tensor, like: list[tf.Variable]) -> list[tf.Tensor]:
    """Undoes `join`."""
    if not like:
        return []
    sizes = tf.constant([variable.shape.num_elements() for variable in like], tf.int64)
    return [
        tf.cast(tf.reshape(part, variable.shape), variable.dtype)
        for part, variable in zip(tf.split(flat, sizes), like, strict=True)
    ]
