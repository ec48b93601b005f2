"""Paths through Python objects, by which a restarted script finds the same variable again.

A path is a list of steps such as `["model", ".loss", ".beta"]`. Following one reads attributes,
items, closures and globals, and runs none of the user's code.
"""

from __future__ import annotations

import collections
import functools
import os
import sys
import sysconfig
import types
from collections.abc import Iterator, Mapping, Sequence
from typing import TypeAlias

import tensorflow as tf

from tfdist._compat.variables import is_variable
from tfdist.graph.user_code import is_library_module, Owner, owner_of_file

Path: TypeAlias = tuple[str, ...]
ATOMS = frozenset({bool, bytes, complex, float, int, str, type(None)})
# Larger integer keys are likely to be ids, which differ between processes.
_MAX_KEY = 2**24
# These depend on what has run so far.
_SKIPPED_ATTRIBUTES = frozenset({"_inbound_nodes", "_outbound_nodes", "_tracker", "history"})
_OPAQUE = (tf.Tensor, tf.Graph, tf.Operation, tf.data.Dataset, tf.distribute.Strategy)
_STANDARD_LIBRARY = sysconfig.get_path("stdlib") + os.sep
_PACKAGE_FOLDERS = frozenset({"site-packages", "dist-packages"})


def reachable(roots: Mapping[str, object]) -> Iterator[tuple[Path, object]]:
    """Yields each object that the roots lead to, with its shortest path; the nearest first."""
    queue = collections.deque[tuple[Path, object]](((name,), root) for name, root in roots.items())
    visited = {id(root): root for root in roots.values()}
    while queue:
        path, value = queue.popleft()
        yield path, value
        for step, child in _children(value):
            if type(child) not in ATOMS and id(child) not in visited:
                visited[id(child)] = child
                queue.append(((*path, step), child))


def follow(root: object, steps: Sequence[str]) -> object:
    """Returns the object at the end of some steps; None if there is none."""
    value = root
    for step in steps:
        value = next((child for name, child in _children(value) if name == step), None)
    return value


def is_script_code(module: str) -> bool:
    """Returns whether a module is part of the user's project, and not of an installed package."""
    file = getattr(sys.modules.get(module), "__file__", None)
    if module in ("__main__", "__mp_main__") or module not in sys.modules:
        return True
    if file is None or file.startswith(_STANDARD_LIBRARY) or is_library_module(module):
        return False
    return _PACKAGE_FOLDERS.isdisjoint(file.split(os.sep))


def _children(value: object) -> Iterator[tuple[str, object]]:
    if is_variable(value) or issubclass(type(value), _OPAQUE):
        return
    if isinstance(value, types.FunctionType):
        yield from _children_of_function(value)
    elif isinstance(value, types.MethodType):
        yield from ((".__self__", value.__self__), (".__func__", value.__func__))
    elif isinstance(value, staticmethod | classmethod):
        yield ".__func__", value.__func__
    elif isinstance(value, property):
        yield ".fget", value.fget
    elif isinstance(value, functools.partial):
        yield from ((f".{name}", getattr(value, name)) for name in ("func", "args", "keywords"))
    elif isinstance(value, tf.types.experimental.PolymorphicFunction):
        yield ".python_function", value.python_function
    elif isinstance(value, tf.types.experimental.ConcreteFunction):
        yield ".variables", value.variables
    elif isinstance(value, types.ModuleType):
        if is_script_code(value.__name__):
            yield from _attributes(value)
    elif isinstance(value, type):
        if is_script_code(value.__module__):
            yield from _attributes(value)
            yield ".__bases__", value.__bases__
    elif isinstance(value, dict | list | tuple | collections.deque):
        yield from items_of(value)
    else:
        yield from _attributes(value)
        yield ".__class__", type(value)


def items_of(container: Mapping[object, object] | Sequence[object]) -> Iterator[tuple[str, object]]:
    """Yields the items of a container that have the same key in any process."""
    items = container.items() if isinstance(container, Mapping) else enumerate(container)
    for key, item in list(items):
        if isinstance(key, str) or (isinstance(key, int) and key < _MAX_KEY):
            yield f"[{key!r}]", item


def _children_of_function(function: types.FunctionType) -> Iterator[tuple[str, object]]:
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        try:
            yield f" > {name}", cell.cell_contents
        except ValueError:  # the name is not assigned yet
            continue
    yield from (
        (".__defaults__", function.__defaults__),
        (".__kwdefaults__", function.__kwdefaults__),
    )
    if is_script_code(function.__globals__.get("__name__", "")):
        for name, value in list(function.__globals__.items()):
            if not name.startswith("_"):  # a notebook keeps the results of its cells there
                yield f" > global {name}", value
        yield ".__globals__", function.__globals__


def _attributes(value: object) -> Iterator[tuple[str, object]]:
    """Yields public attributes first, since private ones change between versions of a library."""
    try:
        attributes = dict(object.__getattribute__(value, "__dict__"))
    except (AttributeError, TypeError):
        return
    for name in sorted(attributes, key=lambda name: str(name).startswith("_")):
        if name not in _SKIPPED_ATTRIBUTES and not str(name).startswith("tfdist_"):
            yield f".{name}", _without_patch(attributes[name])


def _without_patch(value: object) -> object:
    """Looks through tfdist's wrappers of a user's methods; some exist only after the first step."""
    while type(value) is types.FunctionType and hasattr(value, "__wrapped__"):
        if owner_of_file(value.__code__.co_filename) is not Owner.TFDIST:
            break
        value = value.__wrapped__
    return value
