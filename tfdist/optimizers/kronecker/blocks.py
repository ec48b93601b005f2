"""Layers as matrices: what each kind of them multiplies by what."""

import math
from collections.abc import Mapping
from typing import Any

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import unwrap
from tfdist.optimizers.kronecker.layer_taps import Use, weight_of


class Block:
    """A layer that makes s = W a of each row, or of each place of a row: a Dense layer, whose middle axes are places.

    ```
    A = E[a a']     of the rows of a batch, summed over the places of a row
    G = E[g g']     of the rows and places; g is the gradient of a row's loss with respect to s
    ```

    Both have an axis for groups of channels first, of 1 for most layers.

    Attributes:
        kernel: Where its kernel is among the variables of the optimizer.
        bias: Where its bias is; None if it has none that is trained.
        shapes: Of A and G.
    """

    def __init__(self, layer: Any, places: Mapping[int, int]) -> None:
        self.layer, self.name = layer, str(layer.name)
        self.kernel = places[id(weight_of(layer))]
        bias = getattr(layer, "bias", None)
        self.bias = None if bias is None else places.get(id(unwrap(bias)))
        self._kernel_shape = [int(size) for size in weight_of(layer).shape]
        *inputs, outputs = self._kernel_shape
        groups, size = int(getattr(layer, "groups", 1)), math.prod(inputs) + (self.bias is not None)
        self.shapes = [groups, size, size], [groups, outputs // groups, outputs // groups]

    def rows(self, inputs: Any) -> Any:
        """The inputs of all places, (groups, places, n), without the 1 that stands for a bias."""
        return tf.reshape(inputs, [1, -1, inputs.shape[-1]])

    def by_group(self, values: Any) -> Any:
        """What has the layer's channels as its last axis, such as a kernel or a gradient, as (groups, places, m)."""
        groups, size = self.shapes[1][:2]
        return tf.transpose(tf.reshape(values, [-1, groups, size]), [1, 0, 2])

    def channels_last(self, values: Any) -> Any:
        """What the layer was given, or what came back to it, with its channels as the last axis."""
        return tf.transpose(values, [0, 2, 3, 1]) if getattr(self.layer, "data_format", "") == "channels_first" else values

    def sums(self, uses: list[Use], scale: Any) -> tuple[Any, Any, Any]:
        """What one replica adds to A and G, and its number of places, given by what its gradients are multiplied.

        Calls of the layer after the first in a step count as more places of the same rows.
        """
        gradients = [tf.cast(self.by_group(self.channels_last(use.gradient)), tf.float32) * scale for use in uses]
        places = sum(tf.cast(tf.shape(gradient)[1], tf.float32) for gradient in gradients)
        squares = [tf.matmul(gradient, gradient, transpose_a=True) for gradient in gradients]
        return sum(self.square_of_inputs(use.inputs) for use in uses), sum(squares), places

    def square_of_inputs(self, inputs: Any) -> Any:
        """What a call of the layer adds to A."""
        inputs = tf.cast(self.rows(inputs), tf.float32)
        if self.bias is not None:
            inputs = tf.concat([inputs, tf.ones_like(inputs[..., :1])], -1)
        return tf.matmul(inputs, inputs, transpose_a=True)

    def precondition(self, gradients: list[Any], inverses: tuple[Any, Any]) -> tuple[Any, Any]:
        """V = A^-1 (dL/dW) G^-1, with the bias as a last row of W, and its scalar product with dL/dW."""
        parts = [self.by_group(tf.cast(tf.convert_to_tensor(gradient), tf.float32)) for gradient in gradients]
        matrix = tf.concat(parts, -2)
        new = inverses[0] @ matrix @ inverses[1]
        return new, tf.reduce_sum(new * matrix)

    def split(self, matrix: Any, scale: Any) -> list[Any]:
        """What V says of the kernel, and of the bias if there is one, times a number."""
        matrix = scale * matrix
        rows = matrix if self.bias is None else matrix[..., :-1, :]
        kernel = tf.reshape(tf.transpose(rows, [1, 0, 2]), self._kernel_shape)
        return [kernel] if self.bias is None else [kernel, tf.reshape(matrix[..., -1, :], [-1])]


class Conv2DBlock(Block):
    """A Conv2D layer, which multiplies the patch around each place of an image.

    Reference:
        Grosse and Martens 2016, arXiv 1602.01407, equations 23 and 24.
    """

    def rows(self, inputs: Any) -> Any:
        height, width, channels, _ = self._kernel_shape
        layer, groups = self.layer, self.shapes[0][0]
        inputs, size, padding = self.channels_last(inputs), [1, height, width, 1], layer.padding.upper()
        patches = tf.image.extract_patches(inputs, size, [1, *layer.strides, 1], [1, *layer.dilation_rate, 1], padding)
        patches = tf.reshape(patches, [-1, height * width, groups, channels])
        return tf.reshape(tf.transpose(patches, [2, 0, 1, 3]), [groups, -1, height * width * channels])


class EmbeddingBlock(Block):
    """An Embedding layer, whose A is diagonal: how often each row is looked up."""

    def __init__(self, layer: Any, places: Mapping[int, int]) -> None:
        super().__init__(layer, places)
        self.shapes = [1, self._kernel_shape[0]], self.shapes[1]

    def square_of_inputs(self, inputs: Any) -> Any:
        size, rows = self._kernel_shape[0], tf.reshape(tf.cast(inputs, tf.int32), [-1])
        return tf.math.bincount(rows, minlength=size, maxlength=size, dtype=tf.float32)[None]

    def precondition(self, gradients: list[Any], inverses: tuple[Any, Any]) -> tuple[Any, Any]:
        gradient, scales = gradients[0], inverses[0][0][:, None]
        if not isinstance(gradient, tf.IndexedSlices):
            values = tf.cast(gradient, tf.float32)
            new = scales * values @ inverses[1][0]
            return new, tf.reduce_sum(new * values)
        values = tf.cast(gradient.values, tf.float32)
        new = tf.gather(scales, gradient.indices) * values @ inverses[1][0]
        return tf.IndexedSlices(new, gradient.indices, gradient.dense_shape), tf.reduce_sum(new * values)

    def split(self, matrix: Any, scale: Any) -> list[Any]:
        if not isinstance(matrix, tf.IndexedSlices):
            return [scale * matrix]
        return [tf.IndexedSlices(scale * matrix.values, matrix.indices, matrix.dense_shape)]


_BLOCKS = ((keras.layers.Embedding, EmbeddingBlock), (keras.layers.Conv2D, Conv2DBlock), (keras.layers.Dense, Block))


def block_of(layer: Any, places: Mapping[int, int]) -> Block:
    """The block that a layer is, given where each variable is among those of the optimizer, by `id`."""
    return next(block(layer, places) for kind, block in _BLOCKS if isinstance(layer, kind))
