"""The public API of the tfdist that is imported, as plain values."""

import functools
import importlib
import inspect
import re

from typer.main import get_command

import tfdist
from tfdist.cli.app import app

_DIRECTIVE = re.compile(r"\.\. auto\w+:: (\S+)(?:\n +(:members:.*))?")


def resolve(path):
    """The object of a dotted name."""

    def child(parent, name):
        if inspect.ismodule(parent) and not hasattr(parent, name):
            return importlib.import_module(f"{parent.__name__}.{name}")
        return getattr(parent, name)

    return functools.reduce(child, path.split(".")[1:], tfdist)


def parameters(thing):
    """A [name, kind, default] for each; the default is None if there is none."""
    function = thing.__init__ if inspect.isclass(thing) else thing
    if not inspect.isroutine(function) or inspect.ismethoddescriptor(function):
        return []
    declared = [
        parameter
        for parameter in inspect.signature(function).parameters.values()
        if parameter.name != "self"
    ]
    return [
        [
            parameter.name,
            parameter.kind.name,
            None if parameter.default is parameter.empty else _show(parameter.default),
        ]
        for parameter in declared
    ]


def options():
    """The same for each command, with every spelling of each option."""
    return {
        f"tfdist {name}": [
            [spelling, "KEYWORD_ONLY", None if option.required else _show(option.default)]
            for option in command.params
            for spelling in (*option.opts, *option.secondary_opts)
            if spelling.startswith("-")
        ]
        for name, command in get_command(app).commands.items()
    }


def describe(api_page):
    """The parameters of what tfdist exports, of each name and class member on the API page, and of
    each command.
    """
    names = [f"tfdist.{name}" for name in dir(tfdist)]
    for package in [member for member in map(resolve, names) if hasattr(member, "__path__")]:
        names += [
            f"{package.__name__}.{name}"
            for name, value in inspect.getmembers(package)
            if _is_our_class(value)
        ]
    for name, members in _DIRECTIVE.findall(api_page):
        thing = resolve(name)
        listed = re.findall(r"\w+", members)[1:] or [
            member for member in vars(thing) if members and not member.startswith("_")
        ]
        names += [name, *(f"{name}.{member}" for member in listed if hasattr(thing, member))]
    return {name: parameters(resolve(name)) for name in names} | options()


def _is_our_class(value):
    return inspect.isclass(value) and value.__module__.startswith("tfdist.")


def _show(default):
    return getattr(default, "__name__", None) or repr(getattr(default, "value", default))
