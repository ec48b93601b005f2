"""Refuses a Keras that is too old, on another backend, or not the package that was chosen."""

import functools
import sys
from collections.abc import Callable

import tensorflow as tf

from tfdist._compat.call_stack import (
    running_frames,
)
from tfdist._compat.calls import METHODS
from tfdist._compat.keras_package import OVERRIDE, PACKAGES
from tfdist._compat.keras_version import choice
from tfdist._compat.patches import Patch, patch
from tfdist._compat.versions import check_versions
from tfdist.errors import LaunchError


def check_backend() -> None:
    """Raises a `LaunchError` unless Keras computes with TensorFlow."""
    backend = choice.peek().backend.backend()
    if backend != "tensorflow":
        raise LaunchError(
            "Set KERAS_BACKEND=tensorflow before you import Keras: tfdist needs that backend.",
            backend=backend,
        )


def check_installed_versions() -> None:
    """Raises a `LaunchError` if TensorFlow or Keras is too old.

    While both Keras packages are possible, the check waits until the program has chosen one.
    """
    choice.when_chosen(lambda: check_versions(tf.__version__, choice.resolve().__version__))


def check_keras_package() -> None:
    """Raises a `LaunchError` if the running model belongs to the package that was not chosen.

    That package may have been imported at any time, so the call is looked for on the stack. That
    package's layers and models may still be called inside a step, as a frozen teacher is.
    """
    other = _other_package()
    if other is None:
        return
    _patch_other_optimizers()
    for frame in running_frames(METHODS):
        if frame.f_globals.get("__name__", "").startswith(f"{other}."):
            raise _wrong_package(method=frame.f_code.co_name)


def _other_package() -> str | None:
    """Returns the name of the Keras package that was not chosen, if it is imported."""
    for name in PACKAGES:
        if name != choice.resolve().__name__ and sys.modules.get(name):
            return name
    return None


@patch(
    "A custom training loop could use an unpatched optimizer of the other Keras package, which "
    "no hook would notice.",
    targets={
        "keras.optimizers.Optimizer": ["apply", "apply_gradients"],
        "keras.optimizers.legacy.Optimizer": ["apply_gradients"],
    },
)
def _patch_other_optimizers(patch: Patch) -> None:
    optimizers = sys.modules[str(_other_package())].optimizers
    is_keras_3 = hasattr(optimizers.Optimizer, "apply")  # its `apply_gradients` calls that
    name = "apply" if is_keras_3 else "apply_gradients"
    classes = [optimizers.Optimizer]
    if not is_keras_3:
        classes.append(optimizers.legacy.Optimizer)
    for cls in classes:
        patch.set(cls, name, _refusing(getattr(cls, name)))


def _refusing(apply: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(apply)
    def checked(self: object, *args: object, **kwargs: object) -> object:
        group = getattr(tf.distribute.get_strategy().extended, "group", None)
        if group is not None and group.global_world.has_other_replicas:
            raise _wrong_package(optimizer=type(self).__name__)
        return apply(self, *args, **kwargs)

    return checked


def _wrong_package(**culprit: str) -> LaunchError:
    return LaunchError(
        "tfdist distributes one Keras package per process, and has chosen "
        f"`{choice.resolve().__name__}`. Train with that one only, or set "
        f"{OVERRIDE}={_other_package()} before tfdist is imported.",
        package=_other_package(),
        **culprit,
    )
