"""Parses hosts and their slots, from -H, host files and discovery scripts, into the form `a`, `a:2`
or `[2001:db8::1]:2`.
"""

import collections
import contextlib
import ipaddress
import logging
import re
import socket
from collections.abc import Iterable

from tfdist.errors import InvalidArgumentError

_log = logging.getLogger(__name__)
_SLOTS = "slots|cpu|count"
# The other settings of Open MPI's and MPICH's host files.
_UNUSED = re.compile(
    f"max_({_SLOTS})|({_SLOTS})_max|boards|sockets(_per_board)?|cores(_per_socket)?|binding|ifhn"
)
_SSH = ("user", "username", "user_name", "port")
_COMMENT = re.compile(r"(#|//)[^\n]*|/\*.*?\*/", re.DOTALL)  # Open MPI has all three
# Host, slots, queue, processors.
_GRID_ENGINE = re.compile(r"^(\S+ \d+) \S+@\S+ (UNDEFINED|<NULL>|[\d,:-]+)\s*$")


def split_host(host: str) -> tuple[str, int]:
    """A host's name, and its number of slots or 0; an IPv6 address is put in brackets."""
    found = re.fullmatch(r"(\w[\w.@+-]*|\[.+\])(?::(0*[1-9][0-9]*)?)?", host)
    name, slots = (found[1], int(found[2] or 0)) if found else (host, 0)
    with contextlib.suppress(ValueError):
        address = ipaddress.IPv6Address(name[1:-1] if found else name)
        return "localhost" if address.is_loopback else f"[{address}]", slots
    if not found or name.startswith("[") or name.isdecimal():
        raise InvalidArgumentError("A host must be NAME or NAME:SLOTS, such as a:2.", host=host)
    return next(
        (own for own in ("localhost", socket.gethostname()) if own.lower() == name.lower()), name
    ), slots


def read_hosts(options: Iterable[str] | None) -> tuple[str, ...]:
    """Parses the values of all -H options."""
    text = ",".join(options or ())
    hosts = tuple(_join(*host) for part in text.split(",") for host in _read_line(part))
    if text and not hosts:
        raise InvalidArgumentError("-H names no host.", hosts=text)
    return hosts


def read_hostfile(text: str, file: str = "", *, is_discovered: bool = False) -> tuple[str, ...]:
    """Parses lines of `a`, `a slots=2`, `a:2` or `a 2`, or one line for each slot; `#` starts a
    comment.

    A discovery script may print several hosts on a line, and its repeated hosts do not add up.
    """
    text = _COMMENT.sub(
        lambda comment: " " + "\n" * comment[0].count("\n"), re.sub(r"\r\n?", "\n", text)
    )
    hosts = []
    for number, line in enumerate(text.splitlines(), 1):
        try:
            found = _read_line(_GRID_ENGINE.sub(r"\1", line))
            if not is_discovered and len(found) > 1:
                raise InvalidArgumentError(
                    "Each line must have one host and its settings, such as: a slots=2.", text=line
                )
        except InvalidArgumentError as error:
            cause = str(error).partition(" Received:")[0]
            raise InvalidArgumentError(cause, file=file, line=number, text=line) from error
        hosts += found
    if is_discovered:
        hosts = list({name.lower(): (name, slots) for name, slots in hosts}.values())
    total = collections.Counter[str]()
    spelling = dict[str, str]()
    for name, slots in hosts:
        total[spelling.setdefault(name.lower(), name)] += slots or 1
    return tuple(_join(*host) for host in (hosts if len(total) == len(hosts) else total.items()))


def _join(name: str, slots: int) -> str:
    return f"{name}:{slots}" if slots else name


def _read_line(line: str) -> list[tuple[str, int]]:
    hosts: list[tuple[str, int]] = []
    line = re.sub(r"\s*=\s*", "=", line)
    # MPICH's binding=user:0,2 has commas of its own.
    line = re.sub(r"(?i)\s+:(?!:)|,|\sbinding=\S*", " ", line)
    for word in line.split():
        if not hosts or not ("=" in word or word.isdecimal()):
            hosts.append(split_host(word))
            continue
        key, _, value = word.lower().replace("-", "_").rpartition("=")
        name, slots = hosts[-1]
        if not key or re.fullmatch(_SLOTS, key):
            if not value.isdecimal() or not int(value) or slots not in (0, int(value)):
                raise InvalidArgumentError(
                    "A host must have a single slot count of 1 or more.", setting=word
                )
            hosts[-1] = name, int(value)
        elif key in _SSH:
            _log.warning("%s of host %s has no effect: set it in ~/.ssh/config.", word, name)
        elif not _UNUSED.fullmatch(key):
            raise InvalidArgumentError(
                f"Unknown host setting {key}: specify slots as slots=2.", setting=word
            )
    return hosts
