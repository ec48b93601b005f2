"""Patches that tell the analysis of a step what Keras's own layers do with a batch."""

from __future__ import annotations

import functools
import inspect
import sys

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.older_keras import sums_activity_penalties
from tfdist._compat.patches import Patch, patch
from tfdist.dataflow.corrector import using
from tfdist.dataflow.dependence import Dependence, Form
from tfdist.dataflow.operations import label
from tfdist.graph.user_code import is_keras_module
from tfdist.step.replicas import corrector


@patch(
    "The step analysis would otherwise synchronize batch normalization, and misread an activity "
    "penalty."
)
def patch_layer_statistics(patch: Patch) -> None:
    """Keeps batch normalization per replica unless it is `synchronized`, as in every framework."""
    owner = next(cls for cls in keras.layers.BatchNormalization.__mro__ if "call" in vars(cls))
    normalize = owner.call

    @functools.wraps(normalize)
    def call(
        self: keras.layers.Layer, inputs: tf.Tensor, *args: object, **kwargs: object
    ) -> tf.Tensor:
        current = corrector()
        if current is None or not isinstance(inputs, tf.Tensor):
            return normalize(self, inputs, *args, **kwargs)
        exact = current.exact(inputs)
        with using(None):
            outputs = normalize(self, exact.tensor, *args, **kwargs)
        label(outputs, exact.dependence.but(constants=None, is_constant=False, is_zero=False))
        return outputs

    # Keras 2 does not follow `__wrapped__`.
    call.__signature__ = inspect.signature(normalize)  # type: ignore[attr-defined]
    patch.set(owner, "call", call)
    if KERAS_3:
        _patch_activity_regularizers(patch)


def _patch_activity_regularizers(patch: Patch) -> None:
    """Labels activity penalties for the step analysis.

    Since 3.14, Keras divides them by the batch size, which is an anonymous constant if shapes are
    static. Before, they are sums over samples, which a step that is not analyzed must not average.
    """
    add_loss = keras.layers.Layer.add_loss

    @functools.wraps(add_loss)
    def add(self: keras.layers.Layer, loss: tf.Tensor) -> None:
        current = corrector()
        caller = sys._getframe(1)
        is_penalty = caller.f_code.co_name == "__call__" and is_keras_module(
            caller.f_globals["__name__"]
        )
        if is_penalty and isinstance(loss, tf.Tensor):
            if sums_activity_penalties():
                loss.tfdist_is_sum = True
            elif current is not None and current.replica.has_static_sizes:
                label(loss, Dependence(Form.PARTIAL))
        add_loss(self, loss)

    patch.set(keras.layers.Layer, "add_loss", add)
