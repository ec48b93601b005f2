"""The variables that travel between a worker and the server."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import first_copy
from tfdist.state.training_state import variables_of_optimizer
from tfdist.sync.policies.parameter_server.packing import as_tensor, join, split, Trained
from tfdist.sync.policies.parameter_server.statistics import Statistic, Statistics


class Layout:
    """The variables that an epoch changes, grouped by whether the optimizer or the step does so.

    The model's other variables are never sent.

    Attributes:
        trained: The weights that the optimizer updates.
        has_loss_scale: Whether the packed weights end with a dynamic loss scale.
        updated: The trained weights, and the optimizer's own variables.
        statistics: What the step itself writes: metrics, moving statistics and random states.
        state: All variables that an epoch changes.
    """

    def __init__(
        self, model: keras.Model, trained: Trained, statistics: Sequence[Statistic]
    ) -> None:
        # Imported late because it subclasses Keras: see `_compat/keras_version.py`.
        from tfdist.integration.optimizers.loss_scale import scale_of

        self.trained = trained
        scale = scale_of(model.optimizer)
        self.has_loss_scale = scale is not None
        self._weights = trained.variables if scale is None else [*trained.variables, scale]

        updated = [*trained.variables, *variables_of_optimizer(model.optimizer)]
        self.updated = list({id(variable): variable for variable in updated}.values())
        self.statistics = Statistics(statistics)
        self.state = [*self.updated, *self.statistics.variables]
        self._loaded_weights: tf.Tensor | None = None

        specs = [tf.TensorSpec([None], trained.dtype), *self.statistics.specs]
        self._load = tf.function(self._assign, autograph=False).get_concrete_function(*specs)
        self._sum = tf.function(self._sums, autograph=False).get_concrete_function()

    def load(self, weights: np.ndarray, *statistics: np.ndarray) -> None:
        """Gives this rank's model the server's values, for a step."""
        # Variables may become slices of this tensor. While it is held, a write copies them first,
        # and leaves the array, which on rank 0 is the server's, as it is.
        self._loaded_weights = as_tensor(weights)
        self._load(self._loaded_weights, *map(tf.convert_to_tensor, statistics))

    def checksum(self) -> bytes:
        """Returns a value that changes with the trained weights and the statistics."""
        return bytes(self._sum().numpy().tobytes())

    def pack_weights(self) -> tf.Tensor:
        return join([first_copy(weight) for weight in self._weights], self.trained.dtype)

    def _assign(self, weights: tf.Tensor, *statistics: tf.Tensor) -> None:
        for variable, value in zip(self._weights, split(weights, self._weights), strict=True):
            first_copy(variable).assign(value, read_value=False)
        self.statistics.load(statistics)

    def _sums(self) -> tf.Tensor:
        sums = [tf.reduce_sum(first_copy(weight)) for weight in self.trained.variables]
        sums += [tf.reduce_sum(tf.cast(part, tf.float64)) for part in self.statistics.pack_local()]
        return join(sums, tf.float64)
