"""Distinguishes the user's code from that of Keras, TensorFlow, tfdist and Python."""

from __future__ import annotations

import enum
import functools
import os
import sys


class Owner(enum.Enum):
    """Whose code something is. Any other library, such as KerasHub, counts as the user's."""

    KERAS = enum.auto()
    TENSORFLOW = enum.auto()
    TFDIST = enum.auto()
    PYTHON = enum.auto()
    USER = enum.auto()


_PACKAGES = {
    "keras": Owner.KERAS,
    "tf_keras": Owner.KERAS,
    "tensorflow": Owner.TENSORFLOW,
    "tfdist": Owner.TFDIST,
}
# A user's project may be in a folder named `keras`, so a path must match two levels.
_FOLDERS = {
    "/keras/src/": Owner.KERAS,
    "/tf_keras/src/": Owner.KERAS,
    "/tensorflow/python/": Owner.TENSORFLOW,
    "/tensorflow/dtensor/": Owner.TENSORFLOW,
}
_OWN_FOLDER = os.path.dirname(os.path.dirname(__file__)) + os.sep
_PYTHON_FOLDER = os.path.dirname(os.__file__) + os.sep


def owner_of_module(name: str) -> Owner:
    """Returns the owner of the module with this name.

    Modules of Python's standard library count as the user's.
    """
    package, _, submodule = name.partition(".")
    return _PACKAGES.get(package, Owner.USER) if submodule else Owner.USER


@functools.cache
def owner_of_file(path: str) -> Owner:
    """Returns the owner of a source file. Stack traces give only paths, not module names."""
    if path.startswith(_OWN_FOLDER):
        return Owner.TFDIST
    for folder, owner in _FOLDERS.items():
        if folder in path:
            return owner
    # Python's folder may also hold `site-packages`.
    module = path.removeprefix(_PYTHON_FOLDER).partition(os.sep)[0].removesuffix(".py")
    is_standard = path.startswith(_PYTHON_FOLDER) and module in sys.stdlib_module_names
    return Owner.PYTHON if is_standard else Owner.USER


def is_library_module(name: str) -> bool:
    """Returns whether a module belongs to Keras, TensorFlow or tfdist."""
    return owner_of_module(name) is not Owner.USER


def is_keras_module(name: str) -> bool:
    """Returns whether a module belongs to either Keras package."""
    return owner_of_module(name) is Owner.KERAS
