"""Detects user-defined code in a model."""

from __future__ import annotations

import inspect

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.interception import is_optimizer
from tfdist._compat.optimizers.nested import inside, nested
from tfdist.graph.user_code import is_keras_module, is_library_module

_PYTHON_MODULES = {"abc", "builtins", "collections", "collections.abc", "typing"}
_PLAIN_TYPES = {type(None), bool, int, float, str, tuple, list, set, dict}
_STEP_METHODS = {"train_step", "test_step", "compute_loss"}
# Methods of an optimizer that no step calls, or only with gradients that are already reduced.
_SAFE_OPTIMIZER_METHODS = {
    "__init__",
    "_create_slots",
    "_prepare_local",
    "_resource_apply_dense",
    "_resource_apply_sparse",
    "build",
    "create_slots",
    "from_config",
    "get_config",
    "update",
    "update_step",
}
# Attributes of a layer whose code sees only weights, or is distributed by patches of its own.
_SAFE_ATTRIBUTES = ("constraint", "initializer", "regularizer", "loss", "optimizer")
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
        if not is_library_module(cls.__module__) and cls.__module__ not in _PYTHON_MODULES
    ]


def overridden_methods(instance: object) -> set[str]:
    """Returns the methods of a library's class that a subclass or the instance has replaced."""
    subclasses = user_classes(instance)
    names = {name for cls in subclasses for name in vars(cls)}
    names |= {
        name
        for name, value in vars(instance).items()
        if type(value) not in _PLAIN_TYPES and _is_user_callable(value)
    }
    bases = [cls for cls in type(instance).__mro__ if is_library_module(cls.__module__)]
    return {name for name in names if any(inspect.isfunction(vars(cls).get(name)) for cls in bases)}


def _is_user_callable(value: object) -> bool:
    function = getattr(value, "func", value)  # of a `functools.partial`
    return callable(function) and not is_library_module(str(getattr(function, "__module__", "")))


def holds_user_code(layer: keras.layers.Layer) -> bool:
    """Returns whether a layer holds a user's function, method or subclass instance."""
    for name, value in vars(layer).items():
        if type(value) in _PLAIN_TYPES:  # most are, and each Keras call checks every layer
            continue
        if name.endswith(_SAFE_ATTRIBUTES) and "activity" not in name:
            continue
        if inspect.isfunction(value) and _is_user_callable(value):
            return True
        extends_keras = any(is_keras_module(cls.__module__) for cls in type(value).__mro__)
        if extends_keras and user_classes(value) and not isinstance(value, keras.metrics.Metric):
            return True
    # `compile` stores its argument over a method of the same name.
    return bool(overridden_methods(layer) - {"loss"})


def reads_gradients(optimizer: keras.optimizers.Optimizer) -> bool:
    """Returns whether the user's code in an optimizer may see gradients before the all-reduce."""
    return bool(overridden_methods(optimizer) - _SAFE_OPTIMIZER_METHODS)


def needs_reduced_gradients(optimizer: keras.optimizers.Optimizer) -> bool:
    """Returns whether Keras 3's `apply` may call the user's code before its all-reduce."""
    if not KERAS_3 or not reads_gradients(optimizer) or getattr(optimizer, "wants_local", False):
        return False
    # A wrapper leaves the all-reduce to the optimizers inside it.
    return not any(map(is_optimizer, tf.nest.flatten(list(vars(optimizer).values()))))


def has_custom_optimizer(model: keras.Model) -> bool:
    """Returns whether a model's optimizer, or one inside it, `reads_gradients`."""
    return any(map(reads_gradients, nested(getattr(model, "optimizer", None))))


def overrides_apply(model: keras.Model) -> bool:
    """Returns whether the user has replaced a method that takes an optimizer's gradients."""
    optimizers = nested(getattr(model, "optimizer", None))
    return any({"apply", "apply_gradients"} & overridden_methods(one) for one in optimizers)


def has_custom_step(model: keras.Model) -> bool:
    """Returns whether a model overrides `train_step`, `test_step` or `compute_loss`."""
    return bool(replaced_step_methods(model))


def replaced_step_methods(model: keras.Model) -> set[str]:
    """Returns which of `train_step`, `test_step` and `compute_loss` a model overrides."""
    return _STEP_METHODS & {name for owner in (model, *user_classes(model)) for name in vars(owner)}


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
