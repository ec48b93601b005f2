"""Hands `jit_compile` of Keras 3 to the strategy, which compiles a step around its collectives."""

from __future__ import annotations

import contextvars
import functools
import inspect
import warnings
from collections.abc import Callable
from typing import TypeAlias

import tensorflow as tf

from tfdist._compat.keras_version import keras, keras_module
from tfdist._compat.patches import Patch, patch
from tfdist.comm.process_group import group_of, is_ours
from tfdist.step.context import JitInfo, StepContext
from tfdist.step.runner import runner_of
from tfdist.xla.compiler import caller_repeats_step, is_compiler_failure, Jit

StepFunction: TypeAlias = Callable[[object], object]
"""Runs one step on a batch."""

# Keras's step functions call `Strategy.run`, which has no argument for it.
_requested: contextvars.ContextVar[Jit] = contextvars.ContextVar("tfdist_jit", default=False)


def requested_jit() -> Jit:
    """Returns the `jit_compile` setting of the model whose step function is running."""
    return _requested.get()


@patch(
    "Under a strategy Keras 3 turns XLA off, and forgets whether the user has asked for it.",
    targets={"keras.Model": ["compile", "_resolve_auto_jit_compile", "jit_compile"]},
)
def patch_jit_compile(patch: Patch) -> None:
    """Resolves `jit_compile` as in one process."""
    compile_model = keras.Model.compile
    resolve = keras.Model._resolve_auto_jit_compile
    setting = keras.Model.jit_compile

    def resolve_auto(self: keras.Model) -> bool:
        if is_ours(self.distribute_strategy):
            return compiles_by_default(self)
        return resolve(self)

    def set_jit_compile(self: keras.Model, value: bool) -> None:
        if not is_ours(self.distribute_strategy):
            setting.fset(self, value)
            return
        # With several replicas, Keras 3.16 runs any step uncompiled, so True must not raise.
        world = group_of(self.distribute_strategy).global_world
        JitInfo(self).jit_is_auto = world.has_other_replicas
        JitInfo(self).may_precompile = bool(value)
        if value and supports_jit(self):
            self._jit_compile = True
        else:
            setting.fset(self, value)  # warns of a layer that does not support it

    @functools.wraps(compile_model)
    def compile_and_note(self: keras.Model, *args: object, **kwargs: object) -> None:
        # Keras stores what "auto" resolves to, which looks like a user's True.
        compile_model(self, *args, **kwargs)
        arguments = inspect.signature(compile_model).bind(self, *args, **kwargs).arguments
        if is_ours(self.distribute_strategy):
            # Keras skips the setter for an unchanged value, as True is on GPUs. Such a step may
            # fall back as under "auto", which programs rely on; until it does, it is repeatable.
            JitInfo(self).may_precompile = arguments.get("jit_compile") is True
        if (
            is_ours(self.distribute_strategy)
            and arguments.get("jit_compile", "auto") == "auto"
            and self.jit_compile
        ):
            JitInfo(self).jit_is_auto = True
            # Keep "auto", so that the model may still fall back after it is saved and loaded.
            self._compile_config.config["jit_compile"] = "auto"

    # Keras does not compile a loaded model whose class has another `compile` than the one that
    # defines it.
    owner = next(cls for cls in keras.Model.__mro__ if "compile" in vars(cls))
    patch.set(owner, "compile", compile_and_note)
    patch.set(keras.Model, "_resolve_auto_jit_compile", resolve_auto)
    patch.set(keras.Model, "jit_compile", setting.setter(set_jit_compile))


def supports_jit(model: keras.Model) -> bool:
    """Returns whether no layer of a Keras 3 model objects to XLA."""
    return bool(keras_module("src.trainers.trainer").model_supports_jit(model))


def compiles_by_default(model: keras.Model) -> bool:
    """Returns whether `jit_compile="auto"` would compile this model in plain Keras."""
    return has_accelerator() and supports_jit(model)


def resolve_jit(model: keras.Model, jit: Jit) -> Jit:
    """Applies Keras 3's `jit_compile` rules to a model whose step Keras does not compile itself.

    The result stays "auto" if that resolves to compiling.
    """
    if jit == "auto":
        return jit if compiles_by_default(model) else False
    if jit and not supports_jit(model):
        warnings.warn(
            "A layer of the model doesn't support `jit_compile=True`; it runs uncompiled.",
            stacklevel=3,
        )
        return False
    return jit


def has_accelerator() -> bool:
    """Returns whether TensorFlow sees a device that is no CPU."""
    return any(device.device_type != "CPU" for device in tf.config.list_physical_devices())


def leaving_xla_to_strategy(make: Callable[..., object], name: str) -> Callable[..., object]:
    """Wraps the method that creates the step function `name`, so that Keras does not compile it."""

    @functools.wraps(make)
    def make_function(self: keras.Model, force: bool = False) -> object:
        if (
            not is_ours(self.distribute_strategy)
            or not self.jit_compile
            or (getattr(self, name) is not None and not force)
        ):
            return make(self, force)
        self._jit_compile = False
        try:
            make(self, force)
        finally:
            self._jit_compile = True

        # A model that was never compiled lacks the attribute.
        is_auto = JitInfo(self).jit_is_auto
        jit: Jit = "auto" if is_auto else True
        function = getattr(self, name)
        if name == "predict_function" and is_auto and hasattr(function, "python_function"):
            retraced = functools.partial(
                tf.function, function.python_function, reduce_retracing=True
            )
            context = runner_of(self.distribute_strategy).context
            function = with_fallback(function, retraced, context)
        setattr(self, name, functools.partial(_call_with, jit, function))
        return None

    return make_function


def with_fallback(
    step: StepFunction, retraced: Callable[[], StepFunction], context: StepContext
) -> StepFunction:
    """Wraps a step to fall back from XLA under "auto".

    If the compiler fails on the forward or backward pass of the first step, that step is repeated
    without XLA, and later steps run without it too.

    Only the first step can be repeated. All ranks compile the same graph for it, so all fail before
    any has sent a gradient. A later batch may have a new shape on only some ranks, and the other
    ranks would wait in the all-reduce while those ranks repeat the step.
    """
    has_run = False

    def call(batch: object) -> object:
        nonlocal step, has_run
        is_first = not has_run
        has_run = True
        if is_first and requested_jit() == "auto" and tf.executing_eagerly():
            # Otherwise a failure could cancel the barrier on some ranks, and not on others.
            context.group.forget_evenness()
        # Within a traced loop of steps, the error does not reach this function.
        token = caller_repeats_step.set(tf.executing_eagerly())
        try:
            return step(batch)
        except tf.errors.OpError as error:
            if (
                not is_first
                or requested_jit() != "auto"
                or not is_compiler_failure(error, is_harmless=True)
            ):
                raise
            reason = error.message.strip().splitlines()[0][:200]
        finally:
            caller_repeats_step.reset(token)

        context.log_fallback(f"XLA has failed to compile it ({reason})")
        step = functools.partial(_call_with, False, retraced())
        return step(batch)

    return call


def _call_with(jit: Jit, function: Callable[..., object], *args: object) -> object:
    token = _requested.set(jit)
    try:
        return function(*args)
    finally:
        _requested.reset(token)
