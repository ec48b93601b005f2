"""What arguments must be."""

import os
import pathlib
from collections.abc import Callable, Collection
from typing import Any


def check_known(name: str, value: Any, known: Collection[Any]) -> None:
    """Refuses an argument that is not one of some names."""
    if value not in known:
        raise ValueError(f"`{name}` must be one of {list(known)}. Received: {name}={value!r}.")


def local_folder(directory: str | os.PathLike[str]) -> pathlib.Path:
    """Refuses a URL, for which a folder such as "gs:" would be made here."""
    if "://" in str(directory):
        raise ValueError(f"`directory` must be one of this machine's file system: mount a bucket. Received: {directory=}.")
    return pathlib.Path(directory).expanduser()


def check_number(name: str, value: Any, holds: Callable[[float], bool], rule: str) -> None:
    """Refuses what is no number, or breaks a rule."""
    if isinstance(value, bool) or not isinstance(value, int | float) or not holds(value):
        raise ValueError(f"`{name}` must be {rule}. Received: {name}={value!r}.")
