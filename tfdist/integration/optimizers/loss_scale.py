"""The base class of loss scaling, for both Keras versions."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import tensorflow as tf

from tfdist._compat.calls import current_call
from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.older_keras import complete_loss_scale
from tfdist._compat.optimizers.bases import good_steps_of, KerasLossScaleOptimizer, loss_scale_of
from tfdist._compat.optimizers.nested import nested
from tfdist.comm.tensors import Gradient
from tfdist.errors import UnsupportedError, UnsupportedStepError
from tfdist.integration.optimizers.apply import distributed_apply
from tfdist.step.components import Pairs


class BaseLossScaleOptimizer(KerasLossScaleOptimizer):
    """The base class of our loss scaling optimizers.

    It extends Keras's `LossScaleOptimizer` and keeps the same variables. So `compile` does not wrap
    it in a second `LossScaleOptimizer`, and saved files stay compatible.

    A subclass defines `scaled_step(gradients, variables, summed=...)`, which takes or skips a step
    in each replica. The method receives the gradients of the scaled loss: already reduced if
    `summed` is true, and otherwise the replica's own.
    """

    if KERAS_3:

        def scale_loss(self, loss: tf.Tensor) -> tf.Tensor:
            if not self.built and not tf.executing_eagerly() and current_call() is None:
                raise UnsupportedStepError(
                    "A step that is traced before the optimizer is built would keep the first "
                    "loss scale forever. Call the model on a batch, then "
                    "strategy.broadcast(model, optimizer), before the first step.",
                    optimizer=type(self).__name__,
                    built=False,
                )
            return super().scale_loss(loss)

    @property
    def scale_variable(self) -> tf.Variable:
        return loss_scale_of(self)

    @property
    def good_steps(self) -> tf.Variable:
        """The variable that counts the steps since the scale last changed."""
        return good_steps_of(self)

    def unscale(self, gradient: Gradient) -> Gradient:
        """Divides a gradient by the loss scale; with Keras 2, returns the gradient unchanged.

        Keras 2 has already divided it.
        """
        if not KERAS_3:
            return gradient
        scale = self.scale_variable.read_value()
        if isinstance(gradient, tf.IndexedSlices):
            values = gradient.values / tf.cast(scale, gradient.dtype)
            return tf.IndexedSlices(values, gradient.indices, gradient.dense_shape)
        return gradient / tf.cast(scale, gradient.dtype)

    def _tf_apply(
        self, grads: Sequence[Gradient], trainable_variables: Sequence[tf.Variable] | None = None
    ) -> None:
        if trainable_variables is None:
            self._step(grads, self._trainable_variables, summed=False)
        else:
            self._step(grads, trainable_variables, summed=False)

    if not KERAS_3:

        @distributed_apply
        def apply_gradients(
            self, grads_and_vars: Pairs, skip_gradients_aggregation: bool = False, **kwargs: object
        ) -> None:
            gradients, variables = zip(*grads_and_vars, strict=True)
            with tf.init_scope():
                self.build(variables)
            aggregates = kwargs.get("experimental_aggregate_gradients", True)
            summed = skip_gradients_aggregation or not aggregates
            self._step(gradients, variables, summed=summed)

    def apply_reduced(self, sums: Sequence[Gradient], variables: Sequence[tf.Variable]) -> None:
        """Takes a step with the reduced gradients of the scaled loss."""
        self._step(sums, variables, summed=True)

    def _step(
        self, gradients: Sequence[Gradient], variables: Sequence[tf.Variable], *, summed: bool
    ) -> None:
        pairs = [(g, v) for g, v in zip(gradients, variables, strict=True) if g is not None]
        self.scaled_step([g for g, _ in pairs], [v for _, v in pairs], summed=summed)


complete_loss_scale(BaseLossScaleOptimizer)


def scale_around(
    optimizer: keras.optimizers.Optimizer, others: Iterable[keras.optimizers.Optimizer]
) -> tf.Variable | None:
    """Returns the loss scale of a `LossScaleOptimizer` in `others` that wraps `optimizer`.

    It returns None if `others` has no such wrapper.
    """
    for outer in others:
        if not isinstance(outer, KerasLossScaleOptimizer):
            continue
        if any(inner is optimizer for inner in nested(outer)):
            return loss_scale_of(outer)
    return None


def scale_of(optimizer: keras.optimizers.Optimizer) -> tf.Variable | None:
    """Returns the loss scale of an optimizer or of one inside it; None without loss scaling."""
    for inner in nested(optimizer):
        if isinstance(inner, KerasLossScaleOptimizer):
            return loss_scale_of(inner)
    return None


def is_keras_loss_scale(optimizer: keras.optimizers.Optimizer) -> bool:
    """Returns whether an optimizer is Keras's own `LossScaleOptimizer`, and not a subclass."""
    return type(optimizer) is KerasLossScaleOptimizer


def check_decision(optimizer: keras.optimizers.Optimizer) -> None:
    """Refuses an optimizer that decides by the first replica alone whether to skip a step."""
    if is_keras_loss_scale(optimizer) and KERAS_3:
        inner = type(optimizer.inner_optimizer).__name__
        raise UnsupportedError(
            "keras.optimizers.LossScaleOptimizer checks the gradients of the first replica only, "
            "so an infinity on another one would reach the weights. Use "
            f"tfdist.mixed_precision.LossScaleOptimizer({inner}(...)).",
            optimizer=type(optimizer).__name__,
        )
