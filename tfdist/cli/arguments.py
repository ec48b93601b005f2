"""Encodes a script's command, so that it passes through a launcher unchanged.

Launchers also parse the arguments after the program: mpirun takes `:` and `--mca` for its own, and
argparse refuses `--m` as ambiguous. An encoded argument is ASCII, is never empty and never looks
like an option, but can still be read in a list of processes.
"""

import os
import urllib.parse
from collections.abc import Iterable

_PREFIX = "+"


def encode_arguments(argv: Iterable[str]) -> list[str]:
    """Returns arguments in a form that no launcher or shell interprets.

    Example:
        >>> encode_arguments(["train.py", "--sep", ":", "", "a b"])
        ['+train.py', '+--sep', '+%3A', '+', '+a%20b']
    """
    return [_PREFIX + urllib.parse.quote(os.fsencode(argument), safe="/=,") for argument in argv]


def decode_arguments(argv: Iterable[str]) -> list[str]:
    """Reverses `encode_arguments`, byte for byte even if the hosts' locales differ."""
    encoded = (argument.removeprefix(_PREFIX) for argument in argv)
    return [os.fsdecode(urllib.parse.unquote_to_bytes(argument)) for argument in encoded]
