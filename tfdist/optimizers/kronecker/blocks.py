"""The Kronecker-factored blocks of the Fisher matrix, one class per type of layer."""

from __future__ import annotations

import math
from collections.abc import Mapping

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import unwrap
from tfdist.comm.tensors import Gradient
from tfdist.optimizers.kronecker.layer_taps import Use, weight_of


class Block:
    """The block of a Dense layer, which computes s = W a at each location of a sample.

    A location is a position along the middle axes of the input, such as a time step. A 2-D input
    has one location per sample. The block consists of two factors:

    ```
    A = E[a a']     mean over samples, sum over the locations of a sample
    G = E[g g']     mean over samples and locations

    g: the gradient of a sample's loss with respect to s
    ```

    A and G each have a leading axis for channel groups, of size 1 for most layers.

    Attributes:
        kernel: The index of the kernel among the optimizer's variables.
        bias: The index of the bias; None if there is no trainable bias.
        shapes: The shapes of A and G.
    """

    def __init__(self, layer: keras.layers.Layer, indices: Mapping[int, int]) -> None:
        self.layer = layer
        self.name = str(layer.name)
        self.kernel = indices[id(weight_of(layer))]
        bias = getattr(layer, "bias", None)
        self.bias = None if bias is None else indices.get(id(unwrap(bias)))
        self._kernel_shape = [int(size) for size in weight_of(layer).shape]
        *inputs, outputs = self._kernel_shape
        groups = int(getattr(layer, "groups", 1))
        size = math.prod(inputs)
        if self.bias is not None:
            size += 1
        self.shapes = [groups, size, size], [groups, outputs // groups, outputs // groups]

    def rows(self, inputs: tf.Tensor) -> tf.Tensor:
        """Returns a matrix of inputs for each group, with shape (groups, samples * locations, n).

        Each row is the input `a` at one location of one sample, and has n elements. If the layer
        has a bias, A treats it as the weight of one more input that is always 1. The rows do not
        include that input.
        """
        return tf.reshape(inputs, [1, -1, inputs.shape[-1]])

    def by_group(self, values: tf.Tensor) -> tf.Tensor:
        """Reshapes a channels-last kernel or gradient to (groups, locations, m).

        m is the number of output channels in a group.
        """
        groups, size = self.shapes[1][:2]
        return tf.transpose(tf.reshape(values, [-1, groups, size]), [1, 0, 2])

    def channels_last(self, values: tf.Tensor) -> tf.Tensor:
        """Returns the layer's input or output gradient, with channels as the last axis."""
        if getattr(self.layer, "data_format", "") == "channels_first":
            return tf.transpose(values, [0, 2, 3, 1])
        return values

    def sums(self, uses: list[Use], scale: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor, tf.Tensor]:
        """Returns one replica's contributions to A and G, and its number of locations.

        `scale` multiplies the replica's gradients.

        Repeated calls of the layer in a step count as further locations of the same samples.
        """
        gradients = [
            tf.cast(self.by_group(self.channels_last(use.gradient)), tf.float32) * scale
            for use in uses
        ]
        locations = sum(tf.cast(tf.shape(gradient)[1], tf.float32) for gradient in gradients)
        squares = [tf.matmul(gradient, gradient, transpose_a=True) for gradient in gradients]
        return sum(self.square_of_inputs(use.inputs) for use in uses), sum(squares), locations

    def square_of_inputs(self, inputs: tf.Tensor) -> tf.Tensor:
        """Returns one call's contribution to A."""
        inputs = tf.cast(self.rows(inputs), tf.float32)
        if self.bias is not None:
            inputs = tf.concat([inputs, tf.ones_like(inputs[..., :1])], -1)
        return tf.matmul(inputs, inputs, transpose_a=True)

    def precondition(
        self, gradients: list[Gradient], inverses: tuple[tf.Tensor, tf.Tensor]
    ) -> tuple[Gradient, tf.Tensor]:
        """Returns V = A^-1 (dL/dW) G^-1 and its inner product with dL/dW.

        The bias is the last row of W.
        """
        parts = [
            self.by_group(tf.cast(tf.convert_to_tensor(gradient), tf.float32))
            for gradient in gradients
        ]
        matrix = tf.concat(parts, -2)
        result = inverses[0] @ matrix @ inverses[1]
        return result, tf.reduce_sum(result * matrix)

    def split(self, matrix: Gradient, scale: tf.Tensor) -> list[Gradient]:
        """Splits `scale * V` into the gradients of the kernel and, if there is one, the bias."""
        matrix = scale * matrix
        rows = matrix if self.bias is None else matrix[..., :-1, :]
        kernel = tf.reshape(tf.transpose(rows, [1, 0, 2]), self._kernel_shape)
        return [kernel] if self.bias is None else [kernel, tf.reshape(matrix[..., -1, :], [-1])]


class Conv2DBlock(Block):
    """The block of a Conv2D layer, whose input at each location is an image patch.

    Reference:
        Grosse and Martens 2016, arXiv 1602.01407, equations 23 and 24.
    """

    def rows(self, inputs: tf.Tensor) -> tf.Tensor:
        height, width, channels, _ = self._kernel_shape
        layer = self.layer
        groups = self.shapes[0][0]
        inputs = self.channels_last(inputs)
        size = [1, height, width, 1]
        padding = layer.padding.upper()
        patches = tf.image.extract_patches(
            inputs, size, [1, *layer.strides, 1], [1, *layer.dilation_rate, 1], padding
        )
        patches = tf.reshape(patches, [-1, height * width, groups, channels])
        return tf.reshape(
            tf.transpose(patches, [2, 0, 1, 3]), [groups, -1, height * width * channels]
        )


class EmbeddingBlock(Block):
    """The block of an Embedding layer, whose diagonal A counts the lookups of each embedding."""

    def __init__(self, layer: keras.layers.Layer, indices: Mapping[int, int]) -> None:
        super().__init__(layer, indices)
        self.shapes = [1, self._kernel_shape[0]], self.shapes[1]

    def square_of_inputs(self, inputs: tf.Tensor) -> tf.Tensor:
        size = self._kernel_shape[0]
        rows = tf.reshape(tf.cast(inputs, tf.int32), [-1])
        return tf.reshape(
            tf.math.bincount(rows, minlength=size, maxlength=size, dtype=tf.float32), [1, size]
        )

    def precondition(
        self, gradients: list[Gradient], inverses: tuple[tf.Tensor, tf.Tensor]
    ) -> tuple[Gradient, tf.Tensor]:
        gradient = gradients[0]
        scales = inverses[0][0][:, None]
        if not isinstance(gradient, tf.IndexedSlices):
            values = tf.cast(gradient, tf.float32)
            result = scales * values @ inverses[1][0]
            return result, tf.reduce_sum(result * values)
        values = tf.cast(gradient.values, tf.float32)
        result = tf.gather(scales, gradient.indices) * values @ inverses[1][0]
        slices = tf.IndexedSlices(result, gradient.indices, gradient.dense_shape)
        return slices, tf.reduce_sum(result * values)

    def split(self, matrix: Gradient, scale: tf.Tensor) -> list[Gradient]:
        if not isinstance(matrix, tf.IndexedSlices):
            return [scale * matrix]
        return [tf.IndexedSlices(scale * matrix.values, matrix.indices, matrix.dense_shape)]


_BLOCKS = (
    (keras.layers.Embedding, EmbeddingBlock),
    (keras.layers.Conv2D, Conv2DBlock),
    (keras.layers.Dense, Block),
)


def block_of(layer: keras.layers.Layer, indices: Mapping[int, int]) -> Block:
    """Creates a layer's block; `indices` maps variable ids to their indices in the optimizer."""
    return next(block(layer, indices) for kind, block in _BLOCKS if isinstance(layer, kind))
