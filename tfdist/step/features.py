"""Which features of `tfdist.compatibility` a model and its optimizer use."""

from __future__ import annotations

import tensorflow as tf

from tfdist._compat.behavior import keras_features
from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.capabilities import needs_all_gradients, scales_loss, sparsifies
from tfdist._compat.optimizers.nested import innermost, nested
from tfdist.compatibility import Feature, Features
from tfdist.step.runner import runner_of


def optimizer_features(optimizer: keras.optimizers.Optimizer | None) -> Features:
    """Returns the features of an optimizer and of those that it wraps."""
    if optimizer is None:
        return {}
    global_clipnorm = getattr(innermost(optimizer), "global_clipnorm", None)
    in_use = {
        Feature.DGC: sparsifies(optimizer),
        Feature.GLOBAL_CLIPPING: global_clipnorm or needs_all_gradients(optimizer),
        Feature.KFAC: any(getattr(inner, "sees_layers", False) for inner in nested(optimizer)),
        Feature.LOSS_SCALING: scales_loss(optimizer),
    }
    return {feature: type(optimizer).__name__ for feature, is_used in in_use.items() if is_used}


def callback_features(callbacks: object) -> Features:
    """Returns the features of the `callbacks` argument of `fit`."""
    for callback in tf.nest.flatten(getattr(callbacks, "callbacks", callbacks)):
        needs_all_ranks = getattr(callback, "needs_all_ranks", False)
        if needs_all_ranks or isinstance(callback, keras.callbacks.TerminateOnNaN):
            return {Feature.PER_STEP_CALLBACK: type(callback).__name__}
    return {}


def pipeline_features(model: keras.Model) -> Features:
    """Returns the features of a `PipelineModel`; other models have none."""
    return model.tfdist_features() if hasattr(model, "tfdist_features") else {}


def model_features(model: keras.Model) -> Features:
    """Returns the features of a model and its strategy, without the optimizer's."""
    return {**keras_features(), **runner_of(model.distribute_strategy).features}
