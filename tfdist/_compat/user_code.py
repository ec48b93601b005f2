"""Detects user-defined code in a model."""

from __future__ import annotations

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


def is_library_module(name: str) -> bool:
    """Whether a module belongs to Keras, TensorFlow or tfdist."""
    return is_keras_module(name) or name.startswith(("tensorflow.", "tfdist."))


def user_classes(thing: object) -> list[type]:
    """The classes of an object that are not those of a library."""
    return [
        cls
        for cls in type(thing).__mro__
        if not is_library_module(cls.__module__) and cls.__module__ not in ("builtins", "abc")
    ]


def has_custom_step(model: keras.Model) -> bool:
    """Whether a model overrides `train_step`, `test_step` or `compute_loss`."""
    return any(_STEP_METHODS & vars(owner).keys() for owner in (model, *user_classes(model)))


def may_merge_slices(model: keras.Model) -> bool:
    """Whether duplicate indices of a sparse gradient may be summed before it is sent, without
    changing the update.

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
    """Whether a user-defined `build` will be called within the step, as on Keras 2."""
    return not KERAS_3 and any(
        not layer.built and any("build" in vars(cls) for cls in user_classes(layer))
        for layer in model._flatten_layers()
    )


def has_user_code(model: keras.Model) -> bool:
    """Whether a step runs anything but Keras's layers, which are known to treat samples
    independently.
    """
    for layer in model._flatten_layers():
        has_operations = any(
            not isinstance(each, keras.layers.Layer) for each in getattr(layer, "_operations", ())
        )
        if user_classes(layer) or type(layer).__name__ in _WRAPPERS or has_operations:
            return True
    return has_custom_step(model)
