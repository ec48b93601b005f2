"""Refuses a Keras that tfdist has not patched: one on another backend, or the package that was not chosen."""

import functools
import inspect
import sys
import traceback
from collections.abc import Callable
from types import ModuleType

import tensorflow as tf

from tfdist._compat.keras_package import backend_of, OVERRIDE, PACKAGES
from tfdist._compat.keras_version import choice

_MODEL_METHODS = ("fit", "evaluate", "predict", "train_on_batch", "test_on_batch", "predict_on_batch")


def check_backend() -> None:
    """Raises a `RuntimeError` unless Keras computes with TensorFlow."""
    backend = backend_of(choice.peek())
    if backend != "tensorflow":
        raise RuntimeError(
            "tfdist needs Keras on the TensorFlow backend: set KERAS_BACKEND=tensorflow before Keras is imported. "
            f"Received: Keras on the backend {backend!r}."
        )


def check_keras_package() -> None:
    """Raises a `RuntimeError` if the step that is about to run belongs to a model of the package that was not chosen.

    That package may have been imported at any time, so the call is looked for on the stack. Its layers and models may still be
    called inside a step, as a frozen teacher is.
    """
    chosen = choice.resolve().__name__
    other = next((sys.modules.get(name) for name in PACKAGES if name != chosen), None)
    if other is None:
        return
    _guard_optimizers(other)
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        if frame.f_code.co_name in _MODEL_METHODS and frame.f_globals.get("__name__", "").startswith(f"{other.__name__}."):
            raise _wrong_package(other, f"`{frame.f_code.co_name}` of a model")


@functools.cache
def _guard_optimizers(package: ModuleType) -> None:
    """Makes the package's optimizers refuse to run under our strategy, where a custom loop would otherwise use them unpatched."""
    check = functools.partial(_refusing, package)
    if hasattr(package.optimizers.Optimizer, "apply"):  # Keras 3, whose `apply_gradients` calls it
        package.optimizers.Optimizer.apply = check(package.optimizers.Optimizer.apply)
        return
    for cls in (package.optimizers.Optimizer, package.optimizers.legacy.Optimizer):
        cls.apply_gradients = check(cls.apply_gradients)


def _refusing(package: ModuleType, apply: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(apply)
    def checked(self: object, *args: object, **kwargs: object) -> object:
        if hasattr(tf.distribute.get_strategy().extended, "group"):
            raise _wrong_package(package, f"the optimizer {type(self).__name__}")
        return apply(self, *args, **kwargs)

    return checked


def _wrong_package(package: ModuleType, what: str) -> RuntimeError:
    return RuntimeError(
        f"tfdist distributes one Keras package in a process, and has chosen `{choice.resolve().__name__}`. Train with that one "
        f"only, or set {OVERRIDE}={package.__name__} before tfdist is imported. Received: {what} of `{package.__name__}`."
    )
