"""The server's weights and optimizer state, and their update."""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Iterator, Sequence

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.learning_rate import create_rescaler, velocities
from tfdist._compat.variables import first_copy, unwrap, write_number
from tfdist.comm.tensors import Gradient, host_variable
from tfdist.graph.writes import find_writes, is_variable_handle
from tfdist.integration.optimizers.scaled_rate import TOLERANCE
from tfdist.integration.outside.primary import default_strategy, on_primary
from tfdist.sync.bounded_staleness import Compensation
from tfdist.sync.policies.parameter_server.compensator import Compensator
from tfdist.sync.policies.parameter_server.layout import Layout
from tfdist.sync.policies.parameter_server.packing import as_tensor
from tfdist.sync.policies.parameter_server.rates import current_rate, Rate, variable_of_rate

_HOST = "/device:CPU:0"


def trace_update(model: keras.Model, layout: Layout) -> tf.types.experimental.ConcreteFunction:
    """Traces the optimizer's step for the CPU, from a packed gradient to the packed weights."""
    trained = layout.trained
    weights = {id(unwrap(weight)): weight for weight in model.trainable_weights}

    def scaled(gradient: Gradient) -> Gradient:
        """Multiplies a gradient by the server's loss scale, by which the optimizer divides it."""
        scale = model.optimizer.scale_loss
        if isinstance(gradient, tf.IndexedSlices):
            return tf.IndexedSlices(scale(gradient.values), gradient.indices, gradient.dense_shape)
        return scale(gradient)

    def update(*packed: tf.Tensor) -> tf.Tensor:
        # Unlike a name, a device function overrides the devices of the variables.
        with tf.compat.v1.get_default_graph().device(lambda op: _HOST):
            gradients = map(scaled, trained.unpack(packed))
            variables = [weights[id(variable)] for variable in trained.variables]
            # Otherwise this would count as a script's undistributed loop, of which tfdist warns.
            with on_primary(), default_strategy():
                model.optimizer.apply_gradients(list(zip(gradients, variables, strict=True)))
            return layout.pack_weights()

    with _on_host():
        return tf.function(update, autograph=False).get_concrete_function(*trained.specs())


class ServerOptimizer:
    """Runs the model's optimizer on the CPU, since on a GPU it would wait for rank 0's own step.

    The update was traced on the model's own variables, whose handles are replaced here by those of
    copies on the CPU. A copy of the optimizer would lose what its config lacks, such as
    `exclude_from_weight_decay`, and the paths of the weights. Any thread may call `apply`, one at a
    time.

    Attributes:
        weights: The current weights, packed. Each update creates a new array.
    """

    weights: np.ndarray

    def __init__(
        self,
        model: keras.Model,
        layout: Layout,
        update: tf.types.experimental.ConcreteFunction,
        compensation: Compensation | None,
    ) -> None:
        self._model = model
        self._layout = layout
        self._update = update
        self._compensator = Compensator(compensation, layout.trained) if compensation else None
        self._rate = Rate(math.nan, 0.0)
        self._rate_variable = variable_of_rate(model)

        # The update may read more than it changes, such as the mask of a constraint.
        changed = [write.handle for write in find_writes(update.graph.get_operations())]
        changed += [first_copy(variable).handle for variable in velocities(model.optimizer)]
        self._changed = {id(handle): handle for handle in changed}
        handles = [*changed, *filter(is_variable_handle, update.captured_inputs)]
        if self._rate_variable is not None:
            handles.append(first_copy(self._rate_variable).handle)
        self._originals = {id(handle): handle for handle in handles}
        self._copies = {}
        for key, handle in self._originals.items():
            value = _read(handle)
            self._copies[key] = host_variable(value.numpy(), value.dtype)
        with _on_host():
            self._rescale = create_rescaler(list(map(self._copy_of, velocities(model.optimizer))))
            update.set_external_captures(list(map(self._moved, update.captured_inputs)))

    def read_model(self) -> None:
        """Copies the model's state to the server, since callbacks may have changed any of it."""
        for key, handle in self._originals.items():
            self._copies[key].assign(_read(handle))
        self._rate = current_rate(self._model)
        self.weights = np.asarray(self._layout.pack_weights())

    def write_model(self) -> None:
        """Copies the variables that the server's updates have changed back to the model.

        The learning rate is not copied, since the model's callbacks control it.
        """
        with _on_host():
            self._correct_momentum(current_rate(self._model).in_velocities)
        for key, handle in self._changed.items():
            tf.raw_ops.AssignVariableOp(resource=handle, value=self._copies[key].read_value())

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

        with _on_host():
            if self._rate_variable is not None and rate.value != self._rate.value:
                write_number(self._copy_of(self._rate_variable), rate.value)
            self._correct_momentum(rate.in_velocities)
            self._rate = rate
            weights = self._update(*map(as_tensor, gradient))
        self.weights = np.asarray(memoryview(weights))  # no copy

    def _correct_momentum(self, rate: float) -> None:
        """Rescales the server's velocities for a new learning rate, as callbacks do the model's."""
        before = self._rate.in_velocities
        if before and not math.isclose(rate, before, rel_tol=TOLERANCE):
            self._rescale(rate / before)
        self._rate = self._rate._replace(in_velocities=rate)

    def _copy_of(self, variable: tf.Variable) -> tf.Variable:
        return self._copies[id(first_copy(variable).handle)]

    def _moved(self, captured: tf.Tensor) -> tf.Tensor:
        if id(captured) in self._copies:
            return self._copies[id(captured)].handle
        return captured if captured.dtype == tf.resource else tf.identity(captured)


@contextlib.contextmanager
def _on_host() -> Iterator[None]:
    """Runs operations on the CPU, and functions on the calling thread.

    TensorFlow's inter-op threads are avoided, since rank 0's own step may occupy them.
    """
    with tf.device(_HOST), tf.experimental.function_executor_type("SINGLE_THREADED_EXECUTOR"):
        yield


def _read(handle: tf.Tensor) -> tf.Tensor:
    dtype = handle._handle_data.shape_and_type[0].dtype
    return tf.raw_ops.ReadVariableOp(resource=handle, dtype=dtype)
