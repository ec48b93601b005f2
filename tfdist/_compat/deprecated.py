"""Deprecated names, arguments and options; each still works, with a `DeprecationWarning`.

Modules are named by strings and imported on use, so that any layer may import this file.
"""

import functools
import importlib
import importlib.abc
import importlib.machinery
import inspect
import sys
import types
import warnings
from collections.abc import Sequence
from typing import TypeVar

from tfdist._compat.call_stack import (
    user_stack_level,
)
from tfdist.errors import ArgumentTypeError

_Class = TypeVar("_Class", bound=type)

_PLANS = ("binary_blocks", "cost", "halving_doubling", "hierarchical", "hybrid", "plan", "ring")
MOVED_MODULES = {
    "tfdist.agreement": "tfdist.errors",
    "tfdist.collectives": "tfdist.plans",
    **{f"tfdist.collectives.{name}": f"tfdist.plans.{name}" for name in _PLANS},
    "tfdist.run_function": "tfdist.cluster.run_function",
    "tfdist.topology": "tfdist.cluster.topology",
    "tfdist.whole_program": "tfdist.strategy.distribute",
}
RENAMED_ARGUMENTS = {
    "OptimizerHandover": {
        "center": "center_epoch",
        "period": "period_epochs",
        "interval": "interval_epochs",
    },
    "OptimizerRestart": {"every": "every_epochs"},
    "PolynomialDecay": {"end": "minimum"},
}
RENAMED_BACKENDS = {"tensorflow": "tcp"}


def warn_deprecated(old: str, instead: str) -> None:
    """Issues a `DeprecationWarning` on behalf of the nearest caller outside this package.

    Python shows these warnings only for the user's own code.
    """
    level = user_stack_level()
    warnings.warn(f"{old} is deprecated: {instead}.", DeprecationWarning, stacklevel=level)


def current_backend_name(name: str) -> str:
    """Resolves an old value of `communicator=`."""
    if name in RENAMED_BACKENDS:
        warn_deprecated(f"communicator={name!r}", f"use communicator={RENAMED_BACKENDS[name]!r}")
    return RENAMED_BACKENDS.get(name, name)


def current_ramp_arguments(method: str, mode: str) -> tuple[str, str]:
    """Resolves an old value of `BatchSizeRamp(mode=)`, which named the method."""
    if mode == "data":  # the default of all releases
        return method, "auto"
    if mode != "accumulate":
        return method, mode
    message = f"BatchSizeRamp(mode={mode!r}) is deprecated: use method={mode!r}."
    warnings.warn(message, DeprecationWarning, stacklevel=3)
    return mode, "auto"


class MovedModules(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Imports each of `MOVED_MODULES` as a module that forwards to its successor."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: types.ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        if fullname not in MOVED_MODULES:
            return None
        is_package = any(name.startswith(f"{fullname}.") for name in MOVED_MODULES)
        return importlib.machinery.ModuleSpec(fullname, self, is_package=is_package)

    def exec_module(self, module: types.ModuleType) -> None:
        successor = importlib.import_module(MOVED_MODULES[module.__name__])
        public = [name for name in vars(successor) if not name.startswith("_")]

        def forward(name: str) -> object:
            if f"{module.__name__}.{name}" in MOVED_MODULES:
                return importlib.import_module(f"{module.__name__}.{name}")
            if name not in public:
                raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
            warn_deprecated(f"{module.__name__}.{name}", f"use {successor.__name__}.{name}")
            return getattr(successor, name)

        vars(module).update(__getattr__=forward, __all__=public)


def install_moved_modules() -> None:
    """Makes the old module paths importable."""
    sys.meta_path.append(MovedModules())


class _RenamedAttribute:
    """Reads the attribute that holds a renamed argument.

    It has no setter, so a subclass may use the old name for itself.
    """

    def __init__(self, old: str, new: str) -> None:
        self._old = old
        self._new = new

    def __get__(self, instance: object, owner: type) -> object:
        if instance is None:
            return self
        warn_deprecated(f"{owner.__name__}.{self._old}", f"use {self._new}")
        return getattr(instance, self._new)


def accepts_old_arguments(cls: _Class) -> _Class:
    """Lets a class accept the old keywords in `RENAMED_ARGUMENTS`; positions are unchanged."""
    renamed = RENAMED_ARGUMENTS[cls.__name__]
    init = vars(cls)["__init__"]
    signature = inspect.signature(init)

    @functools.wraps(init)
    def init_with_old_arguments(*args: object, **kwargs: object) -> None:
        by_position = list(signature.parameters)[: len(args)]
        for old, new in renamed.items():
            if old not in kwargs:
                continue
            if new in kwargs or new in by_position:
                raise ArgumentTypeError(
                    f"`{old}` is the old name of `{new}`: pass only `{new}`.", **{old: kwargs[old]}
                )
            warn_deprecated(f"{cls.__name__}({old}=)", f"use {new}=")
            kwargs[new] = kwargs.pop(old)
        init(*args, **kwargs)

    aliases = [
        signature.parameters[new].replace(name=old, kind=inspect.Parameter.KEYWORD_ONLY)
        for old, new in renamed.items()
    ]
    vars(init_with_old_arguments)["__signature__"] = signature.replace(
        parameters=[*signature.parameters.values(), *aliases]
    )
    attributes: dict[str, object] = {"__init__": init_with_old_arguments}
    for old, new in renamed.items():
        attributes[old] = _RenamedAttribute(old, new)
    for name, value in attributes.items():
        setattr(cls, name, value)
    return cls


def warn_of_fusion_bytes() -> None:
    """Warns of `tfdist plan --fusion-bytes`."""
    with warnings.catch_warnings():
        # Python would hide the warning, since a command has no user code to attribute it to.
        warnings.simplefilter("always", DeprecationWarning)
        warn_deprecated(
            "tfdist plan --fusion-bytes", "omit it to predict for the strategy's default buckets"
        )
