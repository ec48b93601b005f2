"""Detects user-defined code in a model."""

from __future__ import annotations

import sys

import tensorflow as tf

from tfdist._compat.builtin_losses import is_listed_per_sample
from tfdist._compat.keras_version import is_keras_module, keras, KERAS_3

_STEP_METHODS = {"train_step", "test_step", "compute_loss"}
# Keras layers that run arbitrary functions.
_WRAPPERS = {
    "AddLoss",
    "AddMetric",
    "InstanceMethod",
    "Lambda",
    "SlicingOpLambda",
    "TFOpLambda",
    "TensorFlowOpLayer",
}
# Built-in layers that combine samples, or may run code that is not among their layers.
_MIXING = {
    "AugMix",
    "Equalization",
    "RandAugment",
    "CutMix",
    "FeatureSpace",
    "JaxLayer",
    "FlaxLayer",
    "MixUp",
    "Mosaic",
    "TFSMLayer",
}
_AXES = ("axis", "axes", "_attention_axes")
_FUNCTIONS = (
    "activation",
    "recurrent_activation",
    "activity_regularizer",
    "_standardize",
    "_split",
)


def is_library_module(name: str) -> bool:
    """Returns whether a module belongs to Keras, TensorFlow or tfdist."""
    return is_keras_module(name) or name.startswith(("tensorflow.", "tfdist."))


def calling_module(depth: int = 1) -> str:
    """Returns the module that has called the function `depth` frames up, through any AutoGraph."""
    frame = sys._getframe(depth + 1)
    while frame.f_back is not None and ".autograph." in frame.f_globals.get("__name__", ""):
        frame = frame.f_back
    return str(frame.f_globals.get("__name__", ""))


def user_classes(instance: object) -> list[type]:
    """Returns the classes of an object that are not those of a library."""
    return [
        cls
        for cls in type(instance).__mro__
        if not is_library_module(cls.__module__) and cls.__module__ not in ("builtins", "abc")
    ]


def has_custom_step(model: keras.Model) -> bool:
    """Returns whether a model overrides `train_step`, `test_step` or `compute_loss`."""
    return any(_STEP_METHODS & vars(owner).keys() for owner in (model, *user_classes(model)))


def may_merge_slices(model: keras.Model) -> bool:
    """Returns whether summing a sparse gradient's duplicate indices leaves the update unchanged.

    Clipping treats each slice separately, and so do Keras 3's optimizers except SGD: they need all
    slices, as in one process.
    """
    optimizer = getattr(model, "optimizer", None)
    clips = any(
        getattr(optimizer, name, None) for name in ("clipnorm", "clipvalue", "global_clipnorm")
    )
    is_linear = type(optimizer) is keras.optimizers.SGD or (
        not KERAS_3 and is_keras_module(type(optimizer).__module__)
    )
    return is_linear and not clips and not has_custom_step(model)


def has_unbuilt_layers(model: keras.Model) -> bool:
    """Returns whether a user-defined `build` will be called within the step, as on Keras 2."""
    if KERAS_3:
        return False
    for layer in model._flatten_layers():
        if not layer.built and any("build" in vars(cls) for cls in user_classes(layer)):
            return True
    return False


def has_user_code(model: keras.Model) -> bool:
    """Returns whether a step runs anything but Keras's own layers."""
    for layer in model._flatten_layers():
        has_operations = any(
            not isinstance(op, keras.layers.Layer) for op in getattr(layer, "_operations", ())
        )
        if user_classes(layer) or type(layer).__name__ in _WRAPPERS or has_operations:
            return True
    return has_custom_step(model)


def may_mix_samples(model: keras.Model) -> bool:
    """Returns False only for a model of built-in layers that are set to treat each sample alone."""
    if has_user_code(model) or _has_unreduced_custom_loss(model):
        return True
    return any(map(_may_mix, model._flatten_layers()))


def _has_unreduced_custom_loss(model: keras.Model) -> bool:
    """Returns whether a loss returns an array that may not have one row for each sample."""
    for loss in tf.nest.flatten(getattr(model, "loss", None)):
        is_unreduced = getattr(loss, "reduction", "sum") in (None, "none")
        if is_unreduced and not is_listed_per_sample(loss, None):
            return True
    return False


def _may_mix(layer: keras.layers.Layer) -> bool:
    if type(layer).__name__ in _MIXING or {"call", "predict_step"} & vars(layer).keys():
        return True
    if getattr(layer, "stateful", False) or getattr(layer, "time_major", False):
        return True
    for name in _FUNCTIONS:
        function = getattr(layer, name, None)
        if callable(function) and not _is_per_sample_function(function):
            return True

    equation = getattr(layer, "equation", "...,->...")
    inputs, weights, outputs = equation.replace("->", ",").split(",")
    if inputs[0] != outputs[0] or inputs[0] in weights:
        return True
    for name in _AXES:
        if hasattr(layer, name):
            axes = getattr(layer, name)
            # Depending on the rank, a negative axis may be the first.
            if any(axis == 0 or axis < -1 for axis in tf.nest.flatten(axes) if axis is not None):
                return True
    return _takes_batch_as_one_sample(layer)


def _takes_batch_as_one_sample(layer: keras.layers.Layer) -> bool:
    """Returns whether the input's rank is so low that the layer works along the batch axis."""
    ranks: set[int | None] = set()
    for node in getattr(layer, "_inbound_nodes", ()):
        shapes = [getattr(tensor, "shape", ()) for tensor in tf.nest.flatten(node.input_tensors)]
        ranks.update(tf.TensorShape(shape).rank for shape in shapes)
    if "image_preprocessing" in type(layer).__module__ and type(layer).__name__ != "Rescaling":
        return 3 in ranks
    counts = getattr(layer, "output_mode", None) in ("count", "multi_hot", "tf_idf")
    counts_tokens = counts and type(layer).__name__ != "TextVectorization"
    return 1 in ranks and (counts_tokens or hasattr(layer, "axis") or hasattr(layer, "activation"))


def _is_per_sample_function(function: object) -> bool:
    """Returns whether an activation or activity regularizer is a built-in that mixes no samples."""
    module = getattr(function, "__module__", None) or ""
    is_builtin = is_keras_module(module) and (".activations" in module or ".regularizers" in module)
    return is_builtin and "Orthogonal" not in type(function).__name__
