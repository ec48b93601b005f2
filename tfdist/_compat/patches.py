"""The registry of patches to Keras, TensorFlow and Python.

Each patch declares its reason and targets, is installed once, and can be undone. After a change,
run `python -m tools.patches` for the manual, and see tests/compat/test_patch_targets.py.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from typing import TypeAlias

from tfdist.attached import Field, Record

Targets: TypeAlias = Mapping[str, Sequence[str]]
"""Attribute names, by the path of their module or class; a class includes its subclasses."""
_ABSENT = object()


class WrapperInfo(Record):
    """Marks a method as one of tfdist's wrappers, so that it is not wrapped again."""

    is_patched = Field[bool](False)


class Patch:
    """The attributes that are replaced for one reason. Calling it installs them, once.

    Attributes:
        name: The name of the function that installs the patch.
        reason: Why no public hook will do.
        targets: What the patch replaces, in any supported version of Keras or TensorFlow. Only a
            temporary patch, which is not registered, has none.
    """

    def __init__(
        self, install: Callable[[Patch], None], reason: str, targets: Targets | None = None
    ) -> None:
        self.name = install.__name__
        self.reason = reason
        self.targets = targets or {}
        self._install = install
        self._originals: list[tuple[object, str, object]] = []
        self._is_installed = False
        self._lock = threading.RLock()  # replicas are threads

    def __call__(self) -> None:
        """Installs the patch, unless it is already installed."""
        with self._lock:
            if not self._is_installed:
                self._is_installed = True
                try:
                    self._install(self)
                except BaseException:
                    self.undo()
                    raise

    def set(self, owner: object, name: str, value: object) -> None:
        """Replaces an attribute of a class or module, and remembers what was there."""
        _replaced.append((self, owner, name))
        self._originals.append((owner, name, vars(owner).get(name, _ABSENT)))
        setattr(owner, name, value)

    def undo(self) -> None:
        """Restores the original attributes, after undoing any later patch of the same ones."""
        while self._originals:
            owner, name, _ = self._originals[-1]
            last = max(
                index
                for index, (_, patched_owner, patched_name) in enumerate(_replaced)
                if patched_owner is owner and patched_name == name
            )
            if _replaced[last][0] is not self:
                _replaced[last][0].undo()
                continue
            original = self._originals.pop()[2]
            del _replaced[last]
            if original is _ABSENT:
                delattr(owner, name)
            else:
                setattr(owner, name, original)
        self._is_installed = False


# These are process-wide, like the classes and modules that they change.
PATCHES: list[Patch] = []
_replaced: list[tuple[Patch, object, str]] = []


def patch(reason: str, *, targets: Targets) -> Callable[[Callable[[Patch], None]], Patch]:
    """Registers a function that replaces attributes by `Patch.set`.

    Example:
        >>> class Library:
        ...     answer = 1
        >>> @patch("The library has no argument for its answer.", targets={"Library": ["answer"]})
        ... def patch_answer(patch):
        ...     patch.set(Library, "answer", 2)
        >>> patch_answer()
        >>> Library.answer
        2
        >>> patch_answer.undo()
        >>> Library.answer
        1
    """

    def register(install: Callable[[Patch], None]) -> Patch:
        PATCHES.append(Patch(install, reason, targets))
        return PATCHES[-1]

    return register
