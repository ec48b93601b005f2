"""Checks of arguments."""

import os
import pathlib
from collections.abc import Callable, Collection
from typing import Literal

from tfdist.errors import InvalidArgumentError

InputCheck = Literal["auto", "every", "first", "off"]
"""How much of the input is compared between ranks; see `HierarchicalStrategy`."""


def check_known(name: str, value: object, known: Collection[object]) -> None:
    """Refuses the argument called `name` unless its value is in `known`."""
    if value not in known:
        raise InvalidArgumentError(f"`{name}` must be one of {list(known)}.", **{name: value})


def local_folder(directory: str | os.PathLike[str]) -> pathlib.Path:
    """Returns a local path; refuses a URL, which would create a folder such as "gs:"."""
    if "://" in str(directory):
        raise InvalidArgumentError(
            "`directory` must be a local path: mount the bucket.", directory=directory
        )
    return pathlib.Path(directory).expanduser()


def check_number(name: str, value: object, holds: Callable[[float], bool], rule: str) -> None:
    """Refuses a value that is not a number or fails `holds`; `rule` describes valid values."""
    if isinstance(value, bool) or not isinstance(value, int | float) or not holds(value):
        raise InvalidArgumentError(f"`{name}` must be {rule}.", **{name: value})
