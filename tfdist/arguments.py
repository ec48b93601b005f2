"""What arguments must be."""

from collections.abc import Callable, Collection
from typing import Any


def check_known(name: str, value: str, known: Collection[str]) -> None:
    """Refuses an argument that is not one of some names."""
    if value not in known:
        raise ValueError(f"`{name}` must be one of {list(known)}. Received: {name}={value!r}.")


def check_number(name: str, value: Any, holds: Callable[[float], bool], rule: str) -> None:
    """Refuses what is no number, or breaks a rule."""
    if isinstance(value, bool) or not isinstance(value, int | float) or not holds(value):
        raise ValueError(f"`{name}` must be {rule}. Received: {name}={value!r}.")
