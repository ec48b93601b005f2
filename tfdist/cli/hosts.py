"""Parses hosts and their slots from -H, host files and discovery scripts.

The results have the form `a`, `a:2`, `user@a:2` or `[2001:db8::1]:2`.
"""

import collections
import contextlib
import difflib
import ipaddress
import logging
import os
import pathlib
import pwd
import re
import socket
from collections.abc import Iterable

from tfdist.cli.text import read_output, read_text
from tfdist.cluster.variables import IPV6_ZONE
from tfdist.errors import InvalidArgumentError
from tfdist.limits import check_limit, excerpt

MAX_BYTES = 2**24
MAX_WORDS = 500_000  # PBS writes a line for each core
MAX_WORD_CHARACTERS = 1024

_log = logging.getLogger(__name__)
_SLOTS = "slots|cpu|count"
# The other settings of Open MPI's and MPICH's host files.
_UNUSED = re.compile(
    f"max_({_SLOTS})|({_SLOTS})_max|boards|sockets(_per_board)?|cores(_per_socket)?|binding|ifhn"
)
# MPICH's binding=user:0,2 has commas of its own.
_BINDING = re.compile(r"\sbinding\s*=\s*\S*", re.IGNORECASE)
_SSH = ("user", "username", "user_name", "port")
# Open MPI has all three kinds. The slashes of a URL, or inside any other word, start no comment.
_COMMENT = re.compile(
    r"(?:#|(?<!\S)//|(?<!:)//(?!\S))[^\n]*|/\*.*?(?:\*/|(?P<unclosed>\Z))", re.DOTALL
)
# Host, slots, queue, processors.
_GRID_ENGINE = re.compile(r"^(\S+ \d+) [^\s@]+@\S+ (UNDEFINED|<NULL>|[\d,:-]+)$")
# Python accepts any text as the zone of an IPv6 address; ssh may pass it to a shell.


def split_host(host: str) -> tuple[str, int]:
    """Returns a host's `name` or `user@name`, and its number of slots or 0.

    An IPv6 address is put in brackets. For the local host, the current user's name is dropped, so
    that no login is needed.
    """
    user, address = split_user(host)
    if "@" in host and not (address and re.fullmatch(r"\w[\w.@+-]*", user)):
        raise InvalidArgumentError(
            "A host with a user must be USER@NAME, such as me@a.", host=excerpt(host)
        )
    name, slots = _split_slots(address)
    if not user or (name in local_names() and user == own_user()):
        return name, slots
    return f"{user}@{name}", slots


def split_user(host: str) -> tuple[str, str]:
    """Splits `user@name` as ssh does; the user is "" if there is none."""
    user, _, name = host.rpartition("@")
    return user, name


def local_names() -> tuple[str, ...]:
    """Returns the names of this host, including the short one that Slurm uses."""
    name = socket.gethostname()
    return "127.0.0.1", "localhost", name, name.partition(".")[0]


def own_user() -> str:
    """Returns the name of this process's user; "" if it has none, as in some containers."""
    try:
        return pwd.getpwuid(os.geteuid()).pw_name
    except KeyError:
        return ""


def _split_slots(host: str) -> tuple[str, int]:
    match = re.fullmatch(r"(\w[\w.+-]*|\[.+\])(?::(0*[1-9][0-9]*)?)?", host)
    name = host
    slots = 0
    if match:
        name = match[1]
        slots = int(match[2] or 0)

    with contextlib.suppress(ValueError):
        address = ipaddress.IPv6Address(name[1:-1] if match else name)
        if IPV6_ZONE.fullmatch(address.scope_id or ""):
            return "localhost" if address.is_loopback else f"[{address}]", slots
    if not match or name.startswith("[") or name.isdecimal():
        raise InvalidArgumentError(
            "A host must be NAME or NAME:SLOTS, such as a:2.", host=excerpt(host)
        )

    for local_name in ("localhost", socket.gethostname()):
        if local_name.lower() == name.lower():
            return local_name, slots
    return name, slots


def read_hosts(options: Iterable[str] | None) -> tuple[str, ...]:
    """Parses the values of all -H options."""
    text = ",".join(options or ())
    _check_size(text, "-H")
    hosts = []
    for part in filter(None, text.split(",")):
        hosts += [_join(name, slots) for name, slots in _read_line(part)]
    if text and not hosts:
        raise InvalidArgumentError("-H names no host.", hosts=excerpt(text))
    return tuple(hosts)


def load_hostfile(path: pathlib.Path) -> tuple[str, ...]:
    """Reads and parses a host file."""
    return read_hostfile(read_text(path, MAX_BYTES), str(path))


def run_discovery_script(script: str, timeout_s: float) -> tuple[str, ...]:
    """Returns the hosts that a script prints; raises `subprocess.SubprocessError` if it fails."""
    return read_hostfile(read_output(script, MAX_BYTES, timeout_s), script, is_discovered=True)


def read_hostfile(text: str, file: str = "", *, is_discovered: bool = False) -> tuple[str, ...]:
    """Parses lines of `a`, `a slots=2`, `a:2` or `a 2`, or a line per slot; `#` starts a comment.

    Commas separate the hosts of one line. A discovery script may use spaces too, and its repeated
    hosts do not add up.
    """
    _check_size(text, file or "The host file")
    text = _without_comments(text.replace("\r\n", "\n").replace("\r", "\n"), file)

    hosts = []
    for number, line in enumerate(text.splitlines(), 1):
        if not line.strip():
            continue
        try:
            entries = _BINDING.sub(" ", _GRID_ENGINE.sub(r"\1", _single_spaced(line)))
            line_hosts = _read_line(entries)
            if not is_discovered and len(line_hosts) > 1 + entries.strip(", ").count(","):
                raise InvalidArgumentError(
                    "Each line must have one host and its settings, such as: a slots=2."
                )
        except InvalidArgumentError as error:
            raise InvalidArgumentError(
                error.description, file=file, line=number, text=excerpt(line)
            ) from error
        hosts += line_hosts
    if is_discovered:
        hosts = list({name.lower(): (name, slots) for name, slots in hosts}.values())
    total = collections.Counter[str]()
    spelling = dict[str, str]()
    for name, slots in hosts:
        total[spelling.setdefault(name.lower(), name)] += slots or 1
    if len(total) < len(hosts):
        hosts = list(total.items())
    return tuple(_join(name, slots) for name, slots in hosts)


def are_same_hosts(from_options: Iterable[str], from_file: Iterable[str]) -> bool:
    """Returns whether -H only repeats a host file's hosts, with or without their slots."""
    requested = dict(map(split_host, from_options))
    listed = dict(map(split_host, from_file))
    if requested.keys() != listed.keys():
        return False
    return all(slots in (0, listed[name]) for name, slots in requested.items())


def _check_size(text: str, source: str) -> None:
    check_limit(source, len(text), MAX_BYTES, "characters")
    words = text.replace(",", " ").split(maxsplit=MAX_WORDS)
    check_limit(source, len(words), MAX_WORDS, "words")
    longest = max(map(len, words), default=0)
    check_limit(source, longest, MAX_WORD_CHARACTERS, "characters in a word")


def _without_comments(text: str, file: str) -> str:
    def blank(comment: re.Match[str]) -> str:
        if comment["unclosed"] is not None:
            line = text.count("\n", 0, comment.start()) + 1
            raise InvalidArgumentError("A /* comment must end with */.", file=file, line=line)
        # Comments keep their line breaks, so that errors report the right line number.
        return " " + "\n" * comment[0].count("\n")

    return _COMMENT.sub(blank, text)


def _single_spaced(line: str) -> str:
    """Removes runs of white space, over which a pattern would take quadratic time."""
    return " ".join(line.split())


def _join(name: str, slots: int) -> str:
    return f"{name}:{slots}" if slots else name


def _read_line(line: str) -> list[tuple[str, int]]:
    line = re.sub(r" ?= ?", "=", _single_spaced(line))
    line = re.sub(r" :(?!:)|,", " ", _BINDING.sub(" ", line))

    entries: list[list[str]] = []
    for token in line.split():
        if entries and ("=" in token or token.isdecimal()):
            entries[-1].append(token)
        else:
            entries.append([token])
    return [_read_host(host, settings) for host, *settings in entries]


def _read_host(host: str, settings: list[str]) -> tuple[str, int]:
    """Returns a host's name, and the number of slots that it or its settings give, or 0."""
    name, slots = split_host(host)
    has_slots = bool(slots) or any(token.lower().startswith("slots=") for token in settings)
    for token in settings:
        key, _, value = token.lower().replace("-", "_").rpartition("=")
        if _UNUSED.fullmatch(key) or (has_slots and key in ("cpu", "count")):
            continue
        if not key or re.fullmatch(_SLOTS, key):
            if not value.isdecimal() or not int(value) or slots not in (0, int(value)):
                raise InvalidArgumentError(
                    "A host must have a single slot count of 1 or more.", setting=excerpt(token)
                )
            slots = int(value)
        elif key in _SSH:
            _log.warning("%s of host %s has no effect: set it in ~/.ssh/config.", token, name)
        elif not has_slots and difflib.get_close_matches(key, ["slots"], cutoff=0.75):
            # Ignoring a misspelled count would start too few processes.
            raise InvalidArgumentError(
                f"Unknown host setting {key}: specify slots as slots=2.", setting=token
            )
        else:
            _log.warning("%s of host %s is ignored; slots are written as slots=2.", token, name)
    return name, slots
