"""The results of `tfdist.run`, whose models are rebuilt only when they are used."""

from __future__ import annotations

import functools
import pathlib
import tempfile
import weakref
from collections.abc import Callable, Iterator
from typing import SupportsIndex

import cloudpickle

from tfdist.cluster.model_pickling import keeping_classes
from tfdist.cluster.session import Generators


class Deferred:
    """The pickled result of a rank, kept in an open but deleted file until it is loaded."""

    def __init__(self, path: pathlib.Path) -> None:
        # NFS cannot remove a folder with an open file, so the file leaves that of the run.
        with tempfile.NamedTemporaryFile(prefix="tfdist-", dir=path.parent.parent) as outside:
            self._file = path.replace(outside.name).open("rb")
        weakref.finalize(self, self._file.close)

    def load(self) -> object:
        """Returns the rank's result, and leaves the random generators as they were."""
        generators = Generators.read()  # loading a model draws numbers
        self._file.seek(0)
        try:
            with keeping_classes():
                result, _ = cloudpickle.load(self._file)
        finally:
            generators.restore()
        return result


class Results(list[object]):
    """A list of results that loads a `Deferred` item when the item is first read.

    Operations that need all items, such as `==` or `sort`, first load them all.
    """

    def __getitem__(self, index: SupportsIndex | slice) -> object:  # type: ignore[override]
        # An index out of range raises here, as in any list.
        selected = super().__getitem__(index)
        if isinstance(index, slice):
            return [self[position] for position in range(len(self))[index]]
        if isinstance(selected, Deferred):
            selected = selected.load()
            super().__setitem__(index, selected)
        return selected

    def __iter__(self) -> Iterator[object]:
        position = 0
        while position < len(self):
            yield self[position]
            position += 1

    def __radd__(self, other: object) -> object:
        list(self)  # `list` goes on to read the items directly
        return NotImplemented

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[type, tuple[list[object]]]:
        return list, (list(self),)


def _loading_all(method: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(method)
    def load_and_call(*args: object, **kwargs: object) -> object:
        for argument in args:
            if isinstance(argument, Results):
                list(argument)
        return method(*args, **kwargs)

    return load_and_call


for _name in (
    *("__eq__", "__ne__", "__lt__", "__le__", "__gt__", "__ge__"),
    *("__add__", "__mul__", "__rmul__", "__imul__", "__contains__", "__repr__", "__reversed__"),
    *("copy", "count", "index", "pop", "remove", "sort"),
):
    setattr(Results, _name, _loading_all(getattr(list, _name)))
