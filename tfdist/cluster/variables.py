"""Checks and limits for the variables that describe a job, whichever launcher or platform set them.

Within the limits, reading takes time in proportion to the length of the text.
"""

import ipaddress
import json
import re
from collections.abc import Mapping

from tfdist.errors import InvalidArgumentError

MAX_CHARACTERS = 2**23
MAX_DEPTH = 32
MAX_TASKS = 100_000

_MAX_HOST = 255
_MAX_SHOWN = 300
_NAME = re.compile(r"[\w-]{1,63}(\.[\w-]{1,63})*\.?", re.ASCII)
_ZONE = re.compile(r"[\w.-]*", re.ASCII)


def read_integer(environ: Mapping[str, str], name: str, default: int = 0) -> int:
    """Returns the value of an integer variable, or `default` if it is unset or empty."""
    try:
        return int(environ.get(name) or default)
    except ValueError:
        raise InvalidArgumentError(
            f"{name} must be an integer.", **{name: shorten(environ[name])}
        ) from None


def read_size(environ: Mapping[str, str], name: str, default: int = 1) -> int:
    """Returns a number of nodes or processes, or `default` if the variable is unset or empty."""
    size = read_integer(environ, name, default)
    check_size(name, size)
    return size


def check_size(name: str, size: int) -> None:
    """Refuses a job without tasks, or with more than `MAX_TASKS`."""
    if not 1 <= size <= MAX_TASKS:
        raise InvalidArgumentError(
            f"{name} must describe from 1 to {MAX_TASKS:,} tasks.", **{name: shorten(size)}
        )


def check_length(name: str, text: str) -> None:
    """Refuses a text of more than `MAX_CHARACTERS`."""
    if len(text) > MAX_CHARACTERS:
        raise InvalidArgumentError(
            f"{name} may have at most {MAX_CHARACTERS:,} characters.", **{name: shorten(text)}
        )


def parse_json(name: str, text: str) -> object:
    """Parses JSON within the limits; a repeated key is refused, since it would hide a value."""
    check_length(name, text)
    try:
        value = json.loads(text.lstrip("\ufeff"), object_pairs_hook=_without_repeats)
        is_too_deep = _is_too_deep(value)
    except RecursionError:
        is_too_deep = True
    except ValueError as error:
        raise InvalidArgumentError(
            f"{name} must be JSON ({error}).", **{name: shorten(text)}
        ) from None
    if is_too_deep:
        raise InvalidArgumentError(
            f"{name} may have at most {MAX_DEPTH} levels of nesting.", **{name: shorten(text)}
        )
    return value


def is_host(text: str) -> bool:
    """Returns whether a text is one host name or IP address.

    Example:
        >>> is_host("worker-0.default.svc"), is_host("[::1]"), is_host("a,b")
        (True, True, False)
    """
    if len(text) > _MAX_HOST:
        return False
    if ":" not in text:
        return _NAME.fullmatch(text) is not None
    if text.startswith("[") and text.endswith("]"):
        text = text[1:-1]
    try:
        zone = ipaddress.IPv6Address(text).scope_id
    except ValueError:
        return False
    return _ZONE.fullmatch(zone or "") is not None


def shorten(value: object) -> object:
    """Returns a value for an error message: itself, or the start of its text if that is long."""
    text = value if isinstance(value, str) else repr(value)
    return value if len(text) <= _MAX_SHOWN else f"{text[:_MAX_SHOWN]}..."


def _without_repeats(pairs: list[tuple[str, object]]) -> dict[str, object]:
    values = dict(pairs)
    if len(values) < len(pairs):
        raise ValueError("an object repeats a key")
    return values


def _is_too_deep(value: object) -> bool:
    level = [value]
    for _ in range(MAX_DEPTH):
        inner: list[object] = []
        for outer in filter(None, level):
            if isinstance(outer, list):
                inner += outer
            elif isinstance(outer, dict):
                inner += outer.values()
        level = inner
    return any(isinstance(outer, list | dict) for outer in level)
