"""Lazy access to the Keras package and its major version.

Reading an attribute of `keras`, or the truth of `KERAS_3`, makes tfdist choose between `keras` and
`tf_keras` at once; see `keras_package.py`. Some modules do this when they are imported, for example
to define a subclass. Code that `tfdist.strategy` imports must import such a module only inside a
function. A module that names Keras's classes in annotations needs `from __future__ import
annotations`.
"""

import importlib
from types import ModuleType
from typing import cast, TYPE_CHECKING

from tfdist._compat.keras_package import KerasChoice

choice = KerasChoice()  # one for the process, as the patches of Keras's classes are


class _LazyKeras:
    def __getattr__(self, name: str) -> object:
        # Tools that scan the globals of modules, as doctest and pickle do, must not cause a choice.
        return getattr(choice.peek() if name.startswith("__") else choice.resolve(), name)


class _LazyIsKeras3:
    def __bool__(self) -> bool:
        return not choice.resolve().__version__.startswith("2.")


if TYPE_CHECKING:
    import keras as keras
else:
    keras = choice.chosen or _LazyKeras()
KERAS_3 = bool(_LazyIsKeras3()) if choice.chosen else cast(bool, _LazyIsKeras3())


def keras_module(name: str) -> ModuleType:
    """Returns a private module of Keras, such as "src.engine.training"."""
    return importlib.import_module(f"{choice.resolve().__name__}.{name}")
