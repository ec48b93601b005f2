"""The server's weights and optimizer state, and their update."""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.learning_rate import create_rescaler, velocities
from tfdist._compat.variables import first_copy, unwrap, write_number
from tfdist.comm.tensors import Gradient
from tfdist.integration.optimizers.scaled_rate import TOLERANCE
from tfdist.integration.outside.primary import default_strategy, on_primary
from tfdist.state.training_state import variables_of_optimizer
from tfdist.sync.bounded_staleness import Compensation
from tfdist.sync.policies.averaging import without_strategy
from tfdist.sync.policies.parameter_server.compensator import Compensator
from tfdist.sync.policies.parameter_server.layout import as_tensor, Layout
from tfdist.sync.policies.parameter_server.rates import current_rate, Rate, variable_of_rate


class ServerOptimizer:
    """Runs the model's optimizer on a second set of variables, since rank 0 trains on the first.

    The update is traced on the model's own variables, whose handles are then replaced. A copy of
    the optimizer would lose what its config lacks, such as `exclude_from_weight_decay`, and the
    paths of the weights. Any thread may call `apply`, one at a time.

    Attributes:
        weights: The current weights, packed. Each update creates a new array.
    """

    weights: np.ndarray

    def __init__(
        self, model: keras.Model, layout: Layout, compensation: Compensation | None
    ) -> None:
        self._model = model
        self._layout = layout
        self._compensator = Compensator(compensation, layout.trained) if compensation else None
        self._rate = Rate(math.nan, 0.0)
        self._rate_variable = variable_of_rate(model)

        variables = [*layout.trained.variables, *variables_of_optimizer(model.optimizer)]
        if self._rate_variable is not None:
            variables.append(self._rate_variable)
        self._originals = {id(variable): first_copy(variable) for variable in variables}
        self._copies = without_strategy(
            lambda: {key: _copy_of(original) for key, original in self._originals.items()}
        )
        self._rescale = create_rescaler(
            [self._copies[id(velocity)] for velocity in velocities(model.optimizer)]
        )

        self._is_on_cpu = "CPU" in first_copy(variables[0]).device
        with self._on_calling_thread():
            self._update = tf.function(self._trace_update, autograph=False).get_concrete_function(
                *layout.trained.specs()
            )
        handles = {
            id(original.handle): self._copies[key].handle
            for key, original in self._originals.items()
        }
        self._update.set_external_captures(
            [handles.get(id(handle), handle) for handle in self._update.captured_inputs]
        )

    def read_model(self) -> None:
        """Takes over the model's state, in which callbacks may have changed anything."""
        for key, original in self._originals.items():
            self._copies[key].assign(original.read_value())
        self._rate = current_rate(self._model)
        self.weights = np.asarray(self._layout.pack_weights())

    def write_model(self) -> None:
        """Gives the model this state, except for the learning rate, which is its callbacks'."""
        self._correct_momentum(current_rate(self._model).in_velocities)
        for key, original in self._originals.items():
            if key != id(self._rate_variable):
                original.assign(self._copies[key].read_value())

    def apply(
        self, gradient: Sequence[np.ndarray], rate: Rate, staleness: int, then: np.ndarray
    ) -> None:
        """Takes a step with an unscaled gradient that was computed at the weights `then`."""
        is_finite = functools.cache(lambda: all(np.isfinite(part).all() for part in gradient))
        # An overflow at an earlier, larger loss scale says nothing about the current one.
        if self._layout.has_loss_scale and then[-1] > self.weights[-1] and not is_finite():
            return
        if self._compensator is not None and is_finite():
            gradient = self._compensator.correct(gradient, staleness, self.weights, then)

        with self._on_calling_thread():
            if self._rate_variable is not None and rate.value != self._rate.value:
                write_number(self._copies[id(self._rate_variable)], rate.value)
            self._correct_momentum(rate.in_velocities)
            self._rate = rate
            weights = self._update(*map(as_tensor, gradient))
        self.weights = np.asarray(memoryview(weights) if self._is_on_cpu else weights)  # no copy

    def _correct_momentum(self, rate: float) -> None:
        """Does to the server's velocities what learning rate callbacks do to the model's."""
        before = self._rate.in_velocities
        if before and not math.isclose(rate, before, rel_tol=TOLERANCE):
            self._rescale(rate / before)
        self._rate = self._rate._replace(in_velocities=rate)

    def _trace_update(self, *packed: tf.Tensor) -> tf.Tensor:
        trained = self._layout.trained
        weights = {id(unwrap(weight)): weight for weight in self._model.trainable_weights}
        gradients = [self._scaled(gradient) for gradient in trained.unpack(packed)]
        # Otherwise this would count as a script's undistributed loop, of which tfdist warns.
        with on_primary(), default_strategy():
            self._model.optimizer.apply(
                gradients, [weights[id(variable)] for variable in trained.variables]
            )
        return self._layout.pack_weights()

    def _scaled(self, gradient: Gradient) -> Gradient:
        """Multiplies a gradient by the server's loss scale, by which the optimizer divides it."""
        scale = self._model.optimizer.scale_loss
        if isinstance(gradient, tf.IndexedSlices):
            return tf.IndexedSlices(scale(gradient.values), gradient.indices, gradient.dense_shape)
        return scale(gradient)

    def _on_calling_thread(self) -> contextlib.AbstractContextManager[None]:
        """Keeps an update out of TensorFlow's inter-op threads, which rank 0's step may occupy."""
        if not self._is_on_cpu:
            return contextlib.nullcontext()
        return tf.experimental.function_executor_type("SINGLE_THREADED_EXECUTOR")


def _copy_of(variable: tf.Variable) -> tf.Variable:
    with tf.device(variable.device):
        return tf.Variable(variable.read_value(), trainable=False)
