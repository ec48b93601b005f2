"""Packs a model's gradients, weights and statistics into the arrays that are sent."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import first_copy, total_of, unwrap
from tfdist.comm.tensors import Gradient
from tfdist.state.store import assign
from tfdist.state.training_state import variables_of_optimizer


class Trained(NamedTuple):
    """The weights that get a gradient in a step, by the kind of that gradient."""

    dense: list[tf.Variable]
    sparse: list[tf.Variable]

    @property
    def variables(self) -> list[tf.Variable]:
        return [*self.dense, *self.sparse]

    @property
    def dtype(self) -> tf.DType:
        """A type that holds the values of all of them."""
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
        return [*_split(flat, self.dense), *sparse]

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

    packed = [_join(dense, trained.dtype)]
    for slices in sparse:
        packed += [tf.cast(slices.values, trained.dtype), tf.cast(slices.indices, tf.int64)]
    return trained, packed


def as_tensor(array: np.ndarray) -> tf.Tensor:
    """Wraps an array that nothing changes any more; `tf.convert_to_tensor` would copy it."""
    return tf.__internal__.EagerTensor(array, "")


class Layout:
    """The variables that travel between a worker and the server.

    Attributes:
        trained: What the optimizer updates.
        has_loss_scale: Whether the packed weights end with a dynamic loss scale.
        statistics: What the step itself writes: metrics, moving statistics and random states.
        state: All variables that an epoch changes.
    """

    def __init__(self, model: keras.Model, trained: Trained, written: list[tf.Variable]) -> None:
        # Imported late because it subclasses Keras: see `_compat/keras_version.py`.
        from tfdist.integration.optimizers.loss_scale import scale_of

        self.trained = trained
        scale = scale_of(model.optimizer)
        self.has_loss_scale = scale is not None
        self._weights = trained.variables if scale is None else [*trained.variables, scale]

        # Steps record only the floats and metrics that they write.
        integers = [
            variable
            for variable in map(unwrap, model.non_trainable_variables)
            if variable.dtype.is_integer and variable.dtype.size >= 4  # no quantized weights
        ]
        updated = _by_id([*trained.variables, *variables_of_optimizer(model.optimizer)])
        others = _by_id([*written, *integers])
        self.statistics = [variable for key, variable in others.items() if key not in updated]
        self.state = [*updated.values(), *self.statistics]
        self._decays = _decays_of(self.statistics, model)
        self._loaded_weights: tf.Tensor | None = None

        specs = [tf.TensorSpec([None], tf.float64), tf.TensorSpec([None], trained.dtype)]
        self._load = tf.function(self._assign, autograph=False).get_concrete_function(*specs)
        self._read = tf.function(self._pack_statistics, autograph=False).get_concrete_function()
        self._sum = tf.function(self._sum_weights, autograph=False).get_concrete_function()

    def load(self, statistics: np.ndarray, weights: np.ndarray) -> None:
        """Gives this rank's model the server's values, for a step."""
        # Variables may become slices of this tensor. While it is held, a write copies them first,
        # and leaves the array, which on rank 0 is the server's, as it is.
        self._loaded_weights = as_tensor(weights)
        self._load(tf.convert_to_tensor(statistics), self._loaded_weights)

    def checksum(self) -> bytes:
        """Returns a value that changes with the trained weights."""
        return bytes(self._sum().numpy().tobytes())

    def pack_weights(self) -> tf.Tensor:
        return _join([first_copy(weight) for weight in self._weights], self.trained.dtype)

    def local_statistics(self) -> np.ndarray:
        """Returns the statistics that a step has left."""
        return np.asarray(self._read())

    def common_statistics(self) -> np.ndarray:
        """Returns the statistics between epochs, where a metric is a sum over ranks."""
        sources = [
            first_copy(variable) if total_of(variable) is None else total_of(variable)
            for variable in self.statistics
        ]
        return np.asarray(_join(sources, tf.float64))

    def assign_common_statistics(self, statistics: np.ndarray) -> None:
        values = _split(tf.constant(statistics), self.statistics)
        for variable, value in zip(self.statistics, values, strict=True):
            assign(variable, value)

    def merge_statistics(self, now: np.ndarray, then: np.ndarray, result: np.ndarray) -> np.ndarray:
        """Returns what a step would have left if it had started from `now`, instead of `then`.

        A step computes `decay * statistic + term`. The decay is 1 for a sum, and the momentum for
        batch normalization. Where it is unknown, the step's own result counts.
        """
        with np.errstate(invalid="ignore"):  # a loss may be infinite
            return np.where(now == then, result, result + self._decays * (now - then))

    def _assign(self, statistics: tf.Tensor, weights: tf.Tensor) -> None:
        for variables, flat in ((self.statistics, statistics), (self._weights, weights)):
            for variable, value in zip(variables, _split(flat, variables), strict=True):
                first_copy(variable).assign(value, read_value=False)

    def _pack_statistics(self) -> tf.Tensor:
        return _join([first_copy(variable) for variable in self.statistics], tf.float64)

    def _sum_weights(self) -> tf.Tensor:
        sums = [tf.reduce_sum(first_copy(weight)) for weight in self.trained.variables]
        return _join(sums, self.trained.dtype)


def _decays_of(statistics: list[tf.Variable], model: keras.Model) -> np.ndarray:
    """Returns the decay of each element; see `Layout.merge_statistics`."""
    decays = {id(variable): 1.0 for variable in statistics if total_of(variable) is not None}
    for variable in model.non_trainable_variables:
        if variable.name == "seed_generator_state":  # it counts the draws
            decays[id(unwrap(variable))] = 1.0
    for layer in model._flatten_layers():
        if isinstance(layer, keras.layers.BatchNormalization) and layer.built:
            for variable in (layer.moving_mean, layer.moving_variance):
                decays[id(unwrap(variable))] = layer.momentum
    return np.repeat(
        [decays.get(id(variable), 0.0) for variable in statistics],
        [variable.shape.num_elements() for variable in statistics],
    )


def _by_id(variables: list[tf.Variable]) -> dict[int, tf.Variable]:
    return {id(variable): variable for variable in variables}


def _join(values: Sequence[tf.Tensor | tf.Variable], dtype: tf.DType) -> tf.Tensor:
    if not values:
        return tf.zeros([0], dtype)
    return tf.concat([tf.cast(tf.reshape(value, [-1]), dtype) for value in values], 0)


def _split(flat: tf.Tensor, like: list[tf.Variable]) -> list[tf.Tensor]:
    if not like:
        return []
    sizes = tf.constant([variable.shape.num_elements() for variable in like], tf.int64)
    return [
        tf.cast(tf.reshape(part, variable.shape), variable.dtype)
        for part, variable in zip(tf.split(flat, sizes), like, strict=True)
    ]
