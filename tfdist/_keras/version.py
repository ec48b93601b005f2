"""Which Keras this is."""

import importlib
from types import ModuleType

import keras as keras

VERSION = keras.__version__
KERAS_3 = not VERSION.startswith("2.")


def keras_module(name: str) -> ModuleType:
    """A private module of Keras, such as "src.engine.training"."""
    return importlib.import_module(f"{keras.__name__}.{name}")


def is_keras_module(name: str) -> bool:
    """Whether a module is part of Keras, and not of the user's program."""
    return name.startswith(("keras.", "tf_keras."))
