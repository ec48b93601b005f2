"""Intercepts the gradients that an optimizer applies, on Keras 2 and Keras 3."""

from __future__ import annotations

import dataclasses
import functools
import types
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TypeAlias

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3, keras_module
from tfdist._compat.optimizers.applying import build
from tfdist._compat.optimizers.nested import innermost, nested
from tfdist.attached import Field, Record
from tfdist.errors import UnsupportedError

Apply: TypeAlias = Callable[[Sequence[tf.Tensor]], object]


@dataclasses.dataclass(frozen=True)
class Update:
    """One call that applies gradients.

    Attributes:
        optimizer: The optimizer that is called.
        gradients: The gradients that it is given.
        variables: Their variables.
        is_reduced: Whether the caller has asked the optimizer to skip the all-reduce.
        apply: Makes the original call, with any gradients.
    """

    optimizer: keras.optimizers.Optimizer
    gradients: list[tf.Tensor]
    variables: list[tf.Variable]
    is_reduced: bool
    apply: Apply


Interceptor: TypeAlias = Callable[[Update], object]


class InterceptionInfo(Record):
    """An optimizer, which has an interceptor if `tfdist.horovod` has distributed it."""

    interceptor = Field["Interceptor | None"](None)


def interceptor_within(optimizer: keras.optimizers.Optimizer) -> Interceptor | None:
    """Returns the interceptor of an optimizer or of an optimizer that it wraps; else None."""
    found = (InterceptionInfo(part).interceptor for part in nested(optimizer))
    return next(filter(None, found), None)


def check_wrappable(optimizer: keras.optimizers.Optimizer) -> None:
    """Refuses to wrap an optimizer of `tfdist.horovod`: the wrapper would see local gradients."""
    if interceptor_within(optimizer) is not None:
        raise UnsupportedError(
            "Put `DistributedOptimizer` outside of tfdist's optimizers, as in "
            "hvd.DistributedOptimizer(GlobalClip(...)).",
            inner_optimizer=type(optimizer).__name__,
        )


def is_optimizer(value: object) -> bool:
    """Returns whether a value is an optimizer of Keras, including Keras 2's legacy ones."""
    is_legacy = not KERAS_3 and isinstance(value, keras.optimizers.legacy.Optimizer)
    return is_legacy or isinstance(value, keras.optimizers.Optimizer)


def loss_scale_classes() -> list[type]:
    """Returns the wrappers that `compile` adds under `mixed_float16`."""
    if KERAS_3:
        return [keras.optimizers.LossScaleOptimizer]
    module = keras_module("src.mixed_precision.loss_scale_optimizer")
    return [module.LossScaleOptimizer, module.LossScaleOptimizerV3]


def merges_slices_itself() -> bool:
    """Returns whether an optimizer sums the slices that have equal indices before its update."""
    return not KERAS_3


def build_early(optimizer: keras.optimizers.Optimizer, variables: list[tf.Variable]) -> None:
    """Creates the optimizer state as the first update would, also while a step is traced."""
    if KERAS_3:
        # Outside of `init_scope`, so that the step is traced again: the loss was scaled by a
        # constant, since the variable did not exist.
        build(optimizer, variables)
        return
    with tf.init_scope():
        build(innermost(optimizer), variables)


def name_of_apply() -> str:
    """Returns the name of the method that all updates pass through."""
    return "apply" if KERAS_3 else "apply_gradients"


def applying_classes() -> list[type]:
    """Returns the classes of Keras that implement the method that `name_of_apply` names."""
    legacy = [] if KERAS_3 else [keras.optimizers.legacy.Optimizer]
    return [keras.optimizers.Optimizer, *legacy, *loss_scale_classes()]


def result_of_apply(optimizer: keras.optimizers.Optimizer) -> tf.Variable | None:
    """Returns what `apply` (Keras 2: `apply_gradients`) would return, for a deferred call."""
    return None if KERAS_3 else optimizer.iterations


def intercepted(method: Callable[..., object], handle: Interceptor) -> Callable[..., object]:
    """Returns a replacement for `apply` or `apply_gradients` that hands each call to a function."""

    def apply(
        self: keras.optimizers.Optimizer,
        grads: Iterable[tf.Tensor],
        *args: object,
        **kwargs: object,
    ) -> object:
        # An override may have any signature, so the variables are passed on as they were given.
        given = args[0] if args else kwargs.get("trainable_variables")
        if not isinstance(given, Iterable):
            variables = list(getattr(self, "_trainable_variables", ()))
        elif args:
            variables = list(given)
            args = (variables, *args[1:])
        else:
            variables = kwargs["trainable_variables"] = list(given)

        def apply_new(new: Sequence[tf.Tensor]) -> object:
            return method(self, new, *args, **kwargs)

        # The class of a list may say that the gradients are clipped.
        gradients = grads if isinstance(grads, list) else list(grads)
        return handle(Update(self, gradients, variables, False, apply_new))

    def apply_gradients(
        self: keras.optimizers.Optimizer,
        grads_and_vars: Iterable[tuple[tf.Tensor, tf.Variable]],
        *args: object,
        **kwargs: object,
    ) -> object:
        pairs = list(grads_and_vars)
        gradients = [gradient for gradient, _ in pairs]
        variables = [variable for _, variable in pairs]

        def apply_new(new: Sequence[tf.Tensor]) -> object:
            return method(self, list(zip(new, variables, strict=True)), *args, **kwargs)

        return handle(Update(self, gradients, variables, skips_reduction(kwargs), apply_new))

    if KERAS_3 or method.__name__ == "apply":
        return functools.wraps(method)(apply)
    return functools.wraps(method)(apply_gradients)


def skips_reduction(arguments: Mapping[str, object]) -> bool:
    """Returns whether the keywords of Keras 2's `apply_gradients` say that it is given sums."""
    aggregates = arguments.get("experimental_aggregate_gradients", True)
    return bool(arguments.get("skip_gradients_aggregation")) or not aggregates


def subclass_saved_as(base: type, methods: Mapping[str, object]) -> type:
    """Returns a subclass that Keras writes to configs and files under the name of its base."""
    namespace = {**methods, "__module__": base.__module__, "__doc__": base.__doc__}
    cls = types.new_class(base.__name__, (base,), exec_body=lambda body: body.update(namespace))
    # Keras looks names up by the exact class.
    registration = keras_module("src.saving.object_registration")
    if KERAS_3:
        exported = keras_module("src.api_export").REGISTERED_OBJS_TO_NAMES
        registries = [registration.GLOBAL_CUSTOM_NAMES, exported]
    else:
        registries = [registration._GLOBAL_CUSTOM_NAMES]
        for name in vars(base).keys() & {"_keras_api_names", "_keras_api_names_v1"}:
            setattr(cls, name, getattr(base, name))
    for names in registries:
        if base in names:
            names[cls] = names[base]
    return cls


def unconverted(method: Callable[..., object]) -> Callable[..., object]:
    """Hides a method from AutoGraph, which stays enabled for a user's code that Keras calls."""
    vars(method)["autograph_info__"] = None
    return method
