"""Finds where a callback's functions can keep state, other than in the callback's attributes.

These are closures, default and bound arguments, and the globals and attributes that the functions
name. Only the script's own functions are followed.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import inspect
import types
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple, TypeGuard

from tfdist._compat.keras_version import keras
from tfdist.state.outside.paths import is_script_code

_MAX_KEYS = 1024  # a larger dictionary is data, such as a vocabulary


class Scope(NamedTuple):
    """A variable of the script, or a dictionary.

    Attributes:
        name: What a restarted script calls it too. Several scopes may have one name.
        identity: What distinguishes it from all other scopes of this process.
        read: Returns its entries. A variable has one, or none while it is unassigned.
        write: Assigns to an entry.
    """

    name: str
    identity: tuple[int, str]
    read: Callable[[], Mapping[object, object]]
    write: Callable[[object, object], None]


def scopes_of(callback: keras.callbacks.Callback) -> list[Scope]:
    """Returns the scopes that a callback's methods reach, or the functions that it was given."""
    search = _Search()
    for cls in type(callback).__mro__:
        for method in vars(cls).values():
            search.follow("", method, [])
    for value in vars(callback).values():
        if isinstance(value, types.FunctionType | types.MethodType | functools.partial):
            search.follow("", value, [])
    return list(search.scopes.values())


class _Search:
    def __init__(self) -> None:
        self.scopes: dict[tuple[int, str], Scope] = {}
        self._followed: set[tuple[int, str]] = set()

    def follow(self, path: str, value: object, names: list[str]) -> None:
        """Adds the scopes within a value, which a function with these `names` can use."""
        if isinstance(value, types.FunctionType):
            self._follow_function(value)
        elif isinstance(value, types.MethodType) and _is_script_function(value.__func__):
            self._follow_function(value.__func__)
            self.follow(value.__qualname__, value.__self__, _names_in(value.__func__.__code__))
        elif isinstance(value, functools.partial) and _is_script_function(value.func):
            self._follow_function(value.func)
            self._add_arguments(
                value, value.func, {**dict(enumerate(value.args)), **value.keywords}
            )
        elif isinstance(value, dict):
            if len(value) <= _MAX_KEYS and self._is_new(value, "[]"):
                self._add(Scope(path, (id(value), "[]"), value.copy, value.__setitem__), [])
        elif _has_variables(value):
            for name in names:
                if self._is_new(value, name):
                    self._follow_attribute(path, value, name, names)

    def _follow_attribute(self, path: str, owner: object, name: str, names: list[str]) -> None:
        method = inspect.getattr_static(type(owner), name, None)
        if _is_script_function(method):
            self.follow(path, types.MethodType(method, owner), [])
        else:
            self._add(_variable(path, vars(owner), name), names)

    def _follow_function(self, function: types.FunctionType) -> None:
        if not self._is_new(function, "()"):
            return
        self.follow("", vars(function).get("__wrapped__"), [])
        if not _is_script_function(function):
            return
        names = _names_in(function.__code__)
        outer = function.__qualname__.rpartition(".<locals>.")[0]
        cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        for name, cell in cells:
            self._add(_cell(f"{outer}.{name}", cell), names)
        for name in names:
            self._add(_variable(function.__module__, function.__globals__, name), names)
        defaults = dict(enumerate(function.__defaults__ or ()))
        self._add_arguments(function, function, {**defaults, **(function.__kwdefaults__ or {})})

    def _add_arguments(
        self, owner: object, function: types.FunctionType, arguments: dict[object, object]
    ) -> None:
        """Adds arguments, which can only be changed in place."""
        name = f"{function.__qualname__}()"
        scope = Scope(name, (id(owner), "()"), arguments.copy, arguments.__setitem__)
        self._add(scope, _names_in(function.__code__))

    def _add(self, scope: Scope, names: list[str]) -> None:
        self.scopes.setdefault(scope.identity, scope)
        for key, value in scope.read().items():
            if isinstance(key, str | int):
                self.follow(f"{scope.name}[{key!r}]" if key != "" else scope.name, value, names)

    def _is_new(self, value: object, name: str) -> bool:
        is_new = (id(value), name) not in self._followed
        self._followed.add((id(value), name))
        return is_new


def _variable(path: str, variables: dict[str, object], name: str) -> Scope:
    return Scope(
        f"{path}.{name}",
        (id(variables), name),
        lambda: {"": variables[name]} if name in variables else {},
        lambda _, value: variables.__setitem__(name, value),
    )


def _cell(name: str, cell: types.CellType) -> Scope:
    def read() -> dict[object, object]:
        with contextlib.suppress(ValueError):  # it is not assigned yet
            return {"": cell.cell_contents}
        return {}

    return Scope(name, (id(cell), ""), read, lambda _, value: setattr(cell, "cell_contents", value))


def _names_in(code: types.CodeType) -> list[str]:
    """Returns the names of all globals and attributes that a function or those in it can use."""

    def names(code: types.CodeType) -> Iterator[str]:
        yield from code.co_names
        for constant in code.co_consts:
            if isinstance(constant, types.CodeType):
                yield from names(constant)

    return [name for name in dict.fromkeys(names(code)) if not name.startswith("__")]


def _is_script_function(value: object) -> TypeGuard[types.FunctionType]:
    if not isinstance(value, types.FunctionType):
        return False
    return is_script_code(value.__globals__.get("__name__", ""))


def _has_variables(value: object) -> bool:
    """Returns whether a value is a namespace, or a module or plain object of the script."""
    if type(value) is types.ModuleType:
        return is_script_code(value.__name__)
    if isinstance(value, type | keras.layers.Layer | keras.callbacks.Callback):
        return False
    if isinstance(value, types.SimpleNamespace | argparse.Namespace):
        return True
    return is_script_code(type(value).__module__) and hasattr(value, "__dict__")
