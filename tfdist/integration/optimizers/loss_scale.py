"""Loss scaling, as both Keras versions call it."""

from collections.abc import Iterable
from typing import Any

import tensorflow as tf

from tfdist._compat.calls import current_call
from tfdist._compat.keras_version import keras, KERAS_3, keras_module
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.variables import unwrap

KerasLossScaleOptimizer: Any
if KERAS_3:
    KerasLossScaleOptimizer = keras.optimizers.LossScaleOptimizer
else:
    KerasLossScaleOptimizer = keras_module("src.mixed_precision.loss_scale_optimizer").LossScaleOptimizerV3


class BaseLossScaleOptimizer(KerasLossScaleOptimizer):
    """Keras's optimizer of that name, with its variables.

    A subclass has `scaled_step(gradients, variables, summed=...)`, which takes a step, or none, in each replica. Given is what the
    replica computed, or if `summed` the sums over replicas; `unscale` makes them those of the loss.

    It is Keras's own class to `compile`, which wraps no optimizer in a second one, and to files.
    """

    if KERAS_3:

        def scale_loss(self, loss: Any) -> Any:
            if not self.built and not tf.executing_eagerly() and current_call() is None:
                raise ValueError(
                    "A step that is traced before the optimizer has its variables would keep the first loss scale for ever: call "
                    "the model on a batch, then strategy.broadcast(model, optimizer), before the first step. Received: "
                    f"{type(self).__name__}, not built."
                )
            return super().scale_loss(loss)

    @property
    def scale_variable(self) -> Any:
        return _variable_of(self)

    @property
    def good_steps(self) -> Any:
        """The variable that counts the steps since the scale was changed."""
        return unwrap(self.step_counter) if KERAS_3 else self._loss_scale._counter

    def unscale(self, gradient: Any) -> Any:
        """A gradient of the loss. Keras 2 has divided already."""
        if not KERAS_3:
            return gradient
        scale = self.scale_variable.read_value()
        if isinstance(gradient, tf.IndexedSlices):
            values = gradient.values / tf.cast(scale, gradient.dtype)
            return tf.IndexedSlices(values, gradient.indices, gradient.dense_shape)
        return gradient / tf.cast(scale, gradient.dtype)

    def _tf_apply(self, grads: Any, trainable_variables: Any = None) -> None:
        variables = self._trainable_variables if trainable_variables is None else trainable_variables
        self._step(grads, variables, summed=False)

    if not KERAS_3:

        def apply_gradients(self, grads_and_vars: Any, skip_gradients_aggregation: bool = False, **kwargs: Any) -> None:
            gradients, variables = zip(*grads_and_vars, strict=True)
            with tf.init_scope():
                self.build(variables)
            summed = skip_gradients_aggregation or not kwargs.get("experimental_aggregate_gradients", True)
            self._step(gradients, variables, summed=summed)

    def apply_reduced(self, sums: Any, variables: Any) -> None:
        """Takes a step, given the sums over all replicas of the scaled loss's gradients."""
        self._step(sums, variables, summed=True)

    def _step(self, gradients: Any, variables: Any, *, summed: bool) -> None:
        pairs = [(g, v) for g, v in zip(gradients, variables, strict=True) if g is not None]
        self.scaled_step([g for g, _ in pairs], [v for _, v in pairs], summed=summed)


def scale_around(optimizer: Any, others: Iterable[Any]) -> Any:
    """The variable of the loss scale by which one of `others`, around this optimizer, divides the gradients; None if none does."""
    scaling = (each for each in others if isinstance(each, KerasLossScaleOptimizer))
    around = next((each for each in scaling if any(one is optimizer for one in nested(each))), None)
    return None if around is None else _variable_of(around)


def scale_of(optimizer: Any) -> Any:
    """The variable of the loss scale of an optimizer, or of one inside of it; None if the loss is not scaled."""
    found = next((each for each in nested(optimizer) if isinstance(each, KerasLossScaleOptimizer)), None)
    return None if found is None else _variable_of(found)


def _variable_of(optimizer: Any) -> Any:
    return unwrap(optimizer.dynamic_scale) if KERAS_3 else optimizer._loss_scale._current_loss_scale


def is_keras_loss_scale(optimizer: Any) -> bool:
    """Whether an optimizer is Keras's own for loss scaling, whose variables are those of `BaseLossScaleOptimizer`."""
    return type(optimizer) is KerasLossScaleOptimizer


def check_decision(optimizer: Any) -> None:
    """Refuses an optimizer that calls replicas from within a step if it decides by one replica."""
    if is_keras_loss_scale(optimizer) and KERAS_3:
        inner = type(optimizer.inner_optimizer).__name__
        raise ValueError(
            "Keras's LossScaleOptimizer asks the first replica only whether gradients are finite, so that an infinity on another "
            f"one reaches the weights. Use tfdist.mixed_precision.LossScaleOptimizer({inner}(...)). Received: keras.optimizers."
            "LossScaleOptimizer."
        )
