"""Finds where a callback's functions can keep state, other than in the callback's attributes.

These are closures, default and bound arguments, and the globals and attributes that the functions
name. Only the script's own functions are followed, and none of its code is run.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import functools
import inspect
import signal
import types
import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple, TypeGuard

import numpy as np

from tfdist._compat.keras_version import keras
from tfdist.state.function_names import Names, names_of
from tfdist.state.outside.paths import is_script_code

_MAX_KEYS = 1024  # a larger dictionary is data, such as a vocabulary
FLAGS = (bool, np.bool_)


class Scope(NamedTuple):
    """A variable of the script, or a dictionary.

    Attributes:
        name: What a restarted script calls it too. Several scopes may have one name.
        identity: What distinguishes it from all other scopes of this process.
        read: Returns its entries. A variable has one, or none while it is unassigned.
        write: Assigns to an entry.
        is_assignable: Whether the callback may assign to it, and not only change it in place.
        is_own: Whether the callback assigns it as a `global` or `nonlocal` variable, or in a method
            of the object that has it. Other code may mean another object's attribute of that name.
        owner: The object whose method assigns it, if any.
    """

    name: str
    identity: tuple[int, str]
    read: Callable[[], Mapping[object, object]]
    write: Callable[[object, object], None]
    is_assignable: bool
    is_own: bool = False
    owner: object = None

    def entries(self) -> dict[object, object]:
        """Returns the entries that a restart can find, and that are safe to look at."""
        return {
            key: value
            for key, value in self.read().items()
            if type(key) in (str, int) and not is_proxy(value)
        }


def scopes_of(callback: keras.callbacks.Callback) -> list[Scope]:
    """Returns the scopes that a callback's methods reach, or the functions that it was given."""
    search = _Search()
    functions = (types.FunctionType, types.MethodType, functools.partial)
    for owner in (*type(callback).__mro__, callback):
        for value in vars(owner).values():
            if type(value) in functions or _is_callable_object(value):
                search.follow("", value, Names())
    return search.run()


class Signalled(NamedTuple):
    """The identities of the scopes that a signal handler may assign.

    Attributes:
        exclusive: Those that no hook of training assigns.
        shared: Those that such a hook may assign too.
    """

    exclusive: frozenset[tuple[int, str]] = frozenset()
    shared: frozenset[tuple[int, str]] = frozenset()

    def is_request(self, identity: tuple[int, object], value: object, *, is_stopping: bool) -> bool:
        """Returns whether a value is a signal's request to stop, which a restart must not obey.

        A flag that a hook may assign too, and a number or string such as the signal's, may also be
        state of the training. They count as a request only while training stops.
        """
        if type(value) in FLAGS:
            return identity in self.exclusive or (is_stopping and identity in self.shared)
        return is_stopping and identity in self.exclusive and issubclass(type(value), int | str)


def assigned_by_signals(callbacks: Iterable[keras.callbacks.Callback]) -> Signalled:
    """Returns the scopes that the installed signal handlers may assign.

    The hooks around training do not count, since they name a handler to install or remove it.
    """
    handlers = list(map(signal.getsignal, signal.valid_signals()))
    wrapped = [getattr(handler, "__wrapped__", None) for handler in handlers]
    signalled = _assigned_by([*handlers, *wrapped])
    if not signalled:
        return Signalled()
    by_hooks = _assigned_by(hook for one in callbacks for hook in _hooks_of_training(one))
    return Signalled(exclusive=signalled - by_hooks, shared=signalled & by_hooks)


def _hooks_of_training(callback: keras.callbacks.Callback) -> list[object]:
    names = {name for name in dir(keras.callbacks.Callback) if name.startswith("on_")}
    hooks = [getattr(callback, name) for name in sorted(names - {"on_train_begin", "on_train_end"})]
    return [*hooks, vars(callback).get("schedule")]


def _assigned_by(functions: Iterable[object]) -> frozenset[tuple[int, str]]:
    search = _Search(enters_callbacks=True)
    for function in functions:
        search.follow("", function, Names())
    return frozenset(scope.identity for scope in search.run() if scope.is_assignable)


def attribute_identity(owner: object, name: object) -> tuple[int, object]:
    """Returns the identity of the scope that is this attribute of an object."""
    return id(getattr(owner, "__dict__", None)), name


def add_scope(scopes: dict[tuple[int, str], Scope], scope: Scope) -> None:
    """Adds a scope once, as assignable or as the callback's own if any function makes it so."""
    known = scopes.get(scope.identity)
    if known is None or scope.is_own or (scope.is_assignable and not known.is_own):
        scopes[scope.identity] = scope


def is_proxy(value: object) -> bool:
    """Returns whether `isinstance` would run a value's code, as it does for a lazy object."""
    kind = type(value)
    return kind in weakref.ProxyTypes or any("__class__" in vars(cls) for cls in kind.__mro__[:-1])


class _Search:
    def __init__(self, *, enters_callbacks: bool = False) -> None:
        self._enters_callbacks = enters_callbacks
        self._scopes: dict[tuple[int, str], Scope] = {}
        self._followed: set[tuple[int, object]] = set()
        # A queue, since a long chain of objects would exceed the recursion limit.
        self._pending = collections.deque[tuple[str, object, Names]]()

    def follow(self, path: str, value: object, names: Names) -> None:
        """Has `run` add the scopes within a value, which a function with these `names` can use."""
        self._pending.append((path, value, names))

    def run(self) -> list[Scope]:
        while self._pending:
            self._visit(*self._pending.popleft())
        return list(self._scopes.values())

    def _visit(self, path: str, value: object, names: Names) -> None:
        if isinstance(value, types.FunctionType):
            self._follow_function(value)
        elif isinstance(value, types.MethodType) and _is_script_function(value.__func__):
            self._follow_function(value.__func__)
            self._follow_owner(
                value.__qualname__, value.__self__, names_of(value.__func__.__code__)
            )
        elif isinstance(value, functools.partial) and _is_script_function(value.func):
            self._follow_function(value.func)
            positional = zip(value.func.__code__.co_varnames, value.args, strict=False)
            self._add_arguments(value, value.func, {**dict(positional), **value.keywords})
        elif isinstance(value, dict):
            if self._is_new(value, names):
                self._add(_dictionary(path, value), names)
        elif self._enters(value) and self._is_new(value, names):
            calls = ("__call__",) if _is_callable_object(value) else ()
            for name in (*names.attributes, *calls):
                self._follow_attribute(path, value, name, names)

    def _follow_owner(self, path: str, owner: object, names: Names) -> None:
        """Follows the object of a method with these `names`."""
        self.follow(path, owner, names)
        if self._enters(owner):
            for name in names.assigned_attributes:
                scope = _variable(path, vars(owner), name, is_assignable=True)
                add_scope(self._scopes, scope._replace(is_own=True, owner=owner))

    def _follow_attribute(self, path: str, owner: object, name: str, names: Names) -> None:
        method = inspect.getattr_static(type(owner), name, None)
        if _is_script_function(method):
            self.follow(path, types.MethodType(method, owner), Names())
        else:
            self._add(_variable(path, vars(owner), name, name in names.assigned_attributes), names)

    def _follow_function(self, function: types.FunctionType) -> None:
        if not self._is_new(function, None):
            return
        self.follow("", vars(function).get("__wrapped__"), Names())
        if not _is_script_function(function):
            return
        code = function.__code__
        names = names_of(code)
        outer = function.__qualname__.rpartition(".<locals>.")[0]
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            self._add(_cell(f"{outer}.{name}", cell, name in names.assigned_variables), names)
        for name in names.globals:
            is_assignable = name in names.assigned_variables
            scope = _variable(function.__module__, function.__globals__, name, is_assignable)
            self._add(scope._replace(is_own=is_assignable), names)
        parameters = reversed(code.co_varnames[: code.co_argcount])
        defaults = zip(parameters, reversed(function.__defaults__ or ()), strict=False)
        self._add_arguments(
            function, function, {**dict(defaults), **(function.__kwdefaults__ or {})}
        )

    def _add_arguments(
        self, owner: object, function: types.FunctionType, arguments: dict[str, object]
    ) -> None:
        for name in arguments:
            scope = _variable(f"{function.__qualname__}()", arguments, name, is_assignable=False)
            self._add(scope._replace(identity=(id(owner), name)), names_of(function.__code__))

    def _add(self, scope: Scope, names: Names) -> None:
        add_scope(self._scopes, scope)
        for key, value in scope.entries().items():
            self.follow(scope.name if key == "" else f"{scope.name}[{key!r}]", value, names)

    def _enters(self, value: object) -> bool:
        if isinstance(value, keras.callbacks.Callback):
            return self._enters_callbacks
        return _has_variables(value)

    def _is_new(self, value: object, names: Names | None) -> bool:
        is_new = (id(value), names) not in self._followed
        self._followed.add((id(value), names))
        return is_new


def _dictionary(path: str, entries: dict[object, object]) -> Scope:
    def read() -> dict[object, object]:
        return dict(dict.items(entries)) if dict.__len__(entries) <= _MAX_KEYS else {}

    return Scope(f"{path}[]", (id(entries), "[]"), read, entries.__setitem__, is_assignable=True)


def _variable(path: str, variables: dict[str, object], name: str, is_assignable: bool) -> Scope:
    return Scope(
        f"{path}.{name}",
        (id(variables), name),
        lambda: {"": variables[name]} if name in variables else {},
        lambda _, value: variables.__setitem__(name, value),
        is_assignable,
    )


def _cell(name: str, cell: types.CellType, is_assignable: bool) -> Scope:
    def read() -> dict[object, object]:
        with contextlib.suppress(ValueError):  # it is not assigned yet
            return {"": cell.cell_contents}
        return {}

    def write(_: object, value: object) -> None:
        cell.cell_contents = value

    return Scope(name, (id(cell), ""), read, write, is_assignable, is_own=is_assignable)


def _is_script_function(value: object) -> TypeGuard[types.FunctionType]:
    if type(value) is not types.FunctionType:
        return False
    return is_script_code(value.__globals__.get("__name__", ""))


def _is_callable_object(value: object) -> bool:
    """Returns whether a value is a plain object of the script that is used as a function."""
    method = inspect.getattr_static(type(value), "__call__", None)
    return _is_script_function(method) and not is_proxy(value) and _has_variables(value)


def _has_variables(value: object) -> bool:
    """Returns whether a value is a namespace, or a module or plain object of the script."""
    if type(value) is types.ModuleType:
        return is_script_code(value.__name__)
    if isinstance(value, type | keras.layers.Layer | keras.callbacks.Callback):
        return False
    if isinstance(value, types.SimpleNamespace | argparse.Namespace):
        return True
    return is_script_code(type(value).__module__) and type(value).__dictoffset__ != 0
