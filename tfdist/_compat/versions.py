"""The versions of TensorFlow and Keras that tfdist is tested with, and those that it refuses."""

import functools
import sys
from collections.abc import Mapping

from tfdist.errors import LaunchError

# The oldest and the newest minor version of each package; setup.cfg allows these, and the tests run
# on both ends.
STACKS = {
    "current": {"tensorflow": ("2.18", "2.22"), "keras": ("3.8", "3.16")},
    "addons": {"tensorflow": ("2.15", "2.15"), "keras": ("2.15", "2.15")},
}
OLDEST_TENSORFLOW = STACKS["current"]["tensorflow"][0]
OLDEST_KERAS = STACKS["current"]["keras"][0]


def name_stack(versions: Mapping[str, str]) -> str:
    """Returns the name of the entry in `STACKS` that covers some package versions.

    If none does, the result is "newer" when no package is older than the current stack, and
    "unknown" otherwise.
    """
    minors = {name: _minor(versions.get(name, "0")) for name in ("tensorflow", "keras")}
    for stack, tested in STACKS.items():
        if all(
            _minor(tested[name][0]) <= minor <= _minor(tested[name][1])
            for name, minor in minors.items()
        ):
            return stack
    if all(_minor(oldest) <= minors[name] for name, (oldest, _) in STACKS["current"].items()):
        return "newer"
    return "unknown"


def is_before(version: str, minor: str) -> bool:
    """Returns whether a version is older than a minor version.

    Example:
        >>> is_before("3.8.0", "3.10")
        True
    """
    return _minor(version) < _minor(minor)


def is_keras_too_old(version: str) -> bool:
    """Returns whether a version is a release of Keras 3 that tfdist cannot patch."""
    return version.startswith("3.") and is_before(version, OLDEST_KERAS)


def is_untested_tensorflow(version: str) -> bool:
    """Returns whether a TensorFlow is older than the current stack, and is not 2.15 (Keras 2)."""
    return is_before(version, OLDEST_TENSORFLOW) and not version.startswith("2.15.")


def check_versions(tensorflow: str, keras: str) -> None:
    """Raises a `LaunchError` if tfdist cannot work with these versions.

    Versions that are only untested pass. `keras` is the version of the package in use, which may be
    `tf_keras`.
    """
    lacks_keras_3 = is_before(tensorflow, "2.16") and not is_before(keras, "3.0")
    if lacks_keras_3 or is_keras_too_old(keras) or is_before(keras, "2.13"):
        raise _version_error(tensorflow=tensorflow, keras=keras)


def explain_failed_import(error: Exception) -> None:
    """Raises a `LaunchError` from a failed import of tfdist, if TensorFlow or Keras is too old."""
    loaded = {}
    for name in ("tensorflow", "keras"):
        if hasattr(sys.modules.get(name), "__version__"):
            loaded[name] = sys.modules[name].__version__
    has_old_tensorflow = is_untested_tensorflow(loaded.get("tensorflow", OLDEST_TENSORFLOW))
    if has_old_tensorflow or is_keras_too_old(loaded.get("keras", OLDEST_KERAS)):
        raise _version_error(**loaded) from error


def _version_error(**versions: str) -> LaunchError:
    return LaunchError(
        f"tfdist needs TensorFlow {OLDEST_TENSORFLOW} or later with Keras {OLDEST_KERAS} or later, "
        "or TensorFlow 2.15 with Keras 2.15. Upgrade whichever is older: "
        f"pip install 'tensorflow>={OLDEST_TENSORFLOW}' 'keras>={OLDEST_KERAS}'.",
        **versions,
    )


@functools.cache  # hooks of each batch compare versions
def _minor(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in version.split(".")[:2])
