"""Replaces functions that a script may reach under several names."""

import functools
import sys
import types
from collections.abc import Callable
from typing import TypeAlias

from tfdist._compat.patches import Patch

Function: TypeAlias = Callable[..., object]
_PACKAGES = ("keras", "tf_keras", "tensorflow", "tfdist")


def replace_everywhere(patch: Patch, owner: object, name: str, value: object) -> None:
    """Replaces an attribute of a class or a module.

    A module's attribute is also replaced in each module of Keras, TensorFlow or tfdist that exports
    the same object under that name.
    """
    original = getattr(owner, name)
    patch.set(owner, name, value)
    if not isinstance(owner, types.ModuleType):
        return
    for module_name, module in list(sys.modules.items()):
        if module_name.startswith(_PACKAGES) and module and vars(module).get(name) is original:
            patch.set(module, name, value)


def intercept(patch: Patch, owner: object, name: str, handler: Function) -> None:
    """Routes calls of a function or method to `handler(original, *args, **kwargs)`.

    It does nothing if this version of the library has no such function.
    """
    original = getattr(owner, name, None)
    if original is None:
        return

    @functools.wraps(original)
    def intercepted(*args: object, **kwargs: object) -> object:
        return handler(original, *args, **kwargs)

    # AutoGraph skips functions with this mark. Its `do_not_convert` would also turn off the
    # conversion of the user's code that runs inside.
    vars(intercepted)["autograph_info__"] = None
    replace_everywhere(patch, owner, name, intercepted)
