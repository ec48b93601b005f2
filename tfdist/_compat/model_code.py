"""Detects user-defined code in a model."""

from __future__ import annotations

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.nested import inside
from tfdist.graph.user_code import is_keras_module, is_library_module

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

    Clipping treats each slice separately, and so do Keras 3's optimizers except SGD and LARS: they
    need all slices, as in one process.
    """
    outer = optimizer = getattr(model, "optimizer", None)
    if _is_library_class(outer, "LossScaleOptimizer"):
        optimizer = inside(outer)[0]
    clips = any(
        getattr(owner, name, None)
        for owner in (outer, optimizer)
        for name in ("clipnorm", "clipvalue", "global_clipnorm")
    )
    is_linear = (
        type(optimizer) is keras.optimizers.SGD
        or _is_library_class(optimizer, "LARS")
        or (not KERAS_3 and is_keras_module(type(optimizer).__module__))
    )
    return is_linear and not clips and not has_custom_step(model)


def _is_library_class(instance: object, name: str) -> bool:
    return type(instance).__name__ == name and not user_classes(instance)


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
