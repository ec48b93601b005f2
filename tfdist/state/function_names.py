"""Lists the globals and attributes that a function names, and those that it assigns."""

import dis
import types
from collections.abc import Iterator
from typing import NamedTuple


class Names(NamedTuple):
    """The names in a function, and in the functions that it defines.

    Attributes:
        assigned_variables: The `global` and `nonlocal` variables that it assigns.
    """

    globals: tuple[str, ...] = ()
    attributes: tuple[str, ...] = ()
    assigned_variables: tuple[str, ...] = ()
    assigned_attributes: tuple[str, ...] = ()


def names_of(code: types.CodeType) -> Names:
    """Returns a function's names, but for Python's own, which begin with two underscores."""
    instructions = list(_instructions(code))

    def used_by(*operations: str) -> tuple[str, ...]:
        names = (one.argval for one in instructions if one.opname in operations)
        return tuple(name for name in dict.fromkeys(names) if not name.startswith("__"))

    return Names(
        used_by("LOAD_GLOBAL", "STORE_GLOBAL"),
        used_by("LOAD_ATTR", "LOAD_METHOD", "STORE_ATTR"),
        used_by("STORE_GLOBAL", "STORE_DEREF"),
        used_by("STORE_ATTR"),
    )


def _instructions(code: types.CodeType) -> Iterator[dis.Instruction]:
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _instructions(constant)
