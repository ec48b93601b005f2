"""Checks and limits for the variables that describe a job, whichever launcher or platform set them.

Within the limits, reading takes time in proportion to the length of the text.
"""

import ipaddress
import re
from collections.abc import Mapping

from tfdist.errors import InvalidArgumentError
from tfdist.limits import excerpt

MAX_CHARACTERS = 2**22
MAX_TASKS = 100_000

_MAX_HOST = 255
_NAME = re.compile(r"[\w-]{1,63}(\.[\w-]{1,63})*\.?", re.ASCII)
IPV6_ZONE = re.compile(r"[\w.-]*", re.ASCII)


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
    return IPV6_ZONE.fullmatch(zone or "") is not None


def is_loopback(host: str) -> bool:
    """Returns whether a host is "localhost" or a loopback address; it looks up no name."""
    try:
        return host == "localhost" or ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False


def shorten(value: object) -> object:
    """Returns a value for an error message: itself, or the start of its text if that is long."""
    text = value if isinstance(value, str) else repr(value)
    return value if excerpt(text) == text else excerpt(text)
