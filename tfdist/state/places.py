"""The places besides attributes in which the script's functions and classes can keep state.

They are closures, default and bound arguments, the globals that a function names, and the
attributes of classes, modules and functions. Only their values show which of them are state.
"""

from __future__ import annotations

import functools
import types
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple, TypeAlias

from tfdist.state.outside.paths import cells_of, is_script_code, items_of, wrapped_by

Replace: TypeAlias = Callable[[object], None] | None
UNASSIGNED = object()  # the value of a name that a hook may yet assign


class Place(NamedTuple):
    """A variable of the script.

    Attributes:
        name: What a restarted script calls it too. Several places may have one name.
        identity: What distinguishes it from all other places of this process.
        replace: A function that assigns to it; None if it cannot be assigned to.
    """

    name: str
    identity: tuple[int, str]
    value: object
    replace: Replace


def places_of(code: object) -> Iterator[Place]:
    """Yields the places that a function, method or class of the script reaches directly."""
    if isinstance(code, type):
        for cls in filter(_is_namespace, code.__mro__):
            yield from _named(cls, list(vars(cls)), set())
    elif isinstance(code, types.FunctionType):
        if hasattr(code, "__wrapped__"):
            yield from _arguments(code, ".__wrapped__", code.__wrapped__)
        if _is_namespace(code):
            yield from _places_of_function(code)
    elif not isinstance(code, types.MethodType) or _is_namespace(code.__func__):
        for step, value in wrapped_by(code):
            yield from _arguments(code, step, value)


def _places_of_function(function: types.FunctionType) -> Iterator[Place]:
    names = _names_in(function.__code__)
    scope = function.__qualname__.rpartition(".<locals>.")[0]
    for name, cell, value in cells_of(function, UNASSIGNED):
        assign = functools.partial(setattr, cell, "cell_contents")
        yield Place(f"{scope}.{name}", (id(cell), ""), value, assign)
        yield from _named(value, names, set())
    yield from _arguments(function, ".__defaults__", function.__defaults__ or ())
    yield from _arguments(function, ".__kwdefaults__", function.__kwdefaults__ or {})
    variables = function.__globals__
    module = variables.get("__name__", "")
    yield from _entries(module, variables, variables.__setitem__, names, set())


def _names_in(code: types.CodeType) -> list[str]:
    """Returns the names of all globals and attributes that a function or those in it can use."""
    inner = [one for one in code.co_consts if isinstance(one, types.CodeType)]
    return [*code.co_names, *(name for one in inner for name in _names_in(one))]


def _is_namespace(value: object) -> bool:
    """Returns whether a value is a module, class or function of the script."""
    if type(value) is types.ModuleType:
        return is_script_code(value.__name__)
    if type(value) is types.FunctionType:
        return is_script_code(value.__globals__.get("__name__", ""))
    return isinstance(value, type) and is_script_code(value.__module__)


def _named(namespace: object, names: list[str], followed: set[int]) -> Iterator[Place]:
    if _is_namespace(namespace):
        scope = getattr(namespace, "__qualname__", None) or vars(namespace)["__name__"]
        assign = functools.partial(setattr, namespace)
        owner = vars(namespace) if type(namespace) is types.ModuleType else namespace
        yield from _entries(scope, owner, assign, names, followed)


def _entries(
    scope: str,
    owner: object,
    assign: Callable[[str, object], None],
    names: list[str],
    followed: set[int],
) -> Iterator[Place]:
    """Yields the variables with these names in a dictionary of globals, a class or a function."""
    variables = owner if isinstance(owner, dict) else vars(owner)
    for name in dict.fromkeys(names):
        value = variables.get(name, UNASSIGNED)
        is_internal = name.startswith(("__", "tfdist_"))
        if not is_internal or isinstance(value, types.FunctionType):
            replace = functools.partial(assign, name)
            yield Place(f"{scope}.{name}", (id(owner), name), value, replace)
        if isinstance(owner, dict) and _is_namespace(value) and id(value) not in followed:
            followed.add(id(value))  # modules may import each other
            yield from _named(value, names, followed)  # as in `config.best`


def _arguments(code: object, step: str, value: object) -> Iterator[Place]:
    """Yields a bound value, or each of a tuple or dictionary of them."""
    items: Iterable[tuple[str, object]] = [("", value)]
    if isinstance(value, tuple | Mapping) and step != ".__self__":
        items = items_of(value)
    function = getattr(code, "func", code)
    scope = getattr(function, "__qualname__", type(code).__name__)
    for key, item in items:
        yield Place(f"{scope}{step}{key}", (id(code), step + key), item, None)
