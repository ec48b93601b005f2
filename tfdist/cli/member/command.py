"""`tfdist member`: runs one of several peers that train together without a central launcher."""

import os
import pathlib
import sys
import zlib
from collections.abc import Sequence
from typing import Annotated

import typer

from tfdist.cli.start import script_argv
from tfdist.cluster.launch import KEY, secret
from tfdist.comm.backends.tcp.hosts import is_this_machine
from tfdist.errors import InvalidArgumentError


def member(
    argv: Annotated[
        list[str],
        typer.Argument(metavar="SCRIPT [ARGUMENTS]...", help="The script and its arguments."),
    ],
    peers: Annotated[
        str,
        typer.Option(
            help="All voting members, such as a:7000,b:7000,c:7000; the same on every host."
        ),
    ],
    address: Annotated[
        str,
        typer.Option(
            help=(
                "This member's host:port; it votes only if listed in --peers. Default: detected "
                "from --peers."
            )
        ),
    ] = "",
    min_ranks: Annotated[
        int, typer.Option("--min-np", min=0, help="Minimum number of workers; 0 means a majority.")
    ] = 0,
) -> None:
    """Train with other machines that run the same command; any one of them may fail.

    TFDIST_KEY=$(cat job.key) tfdist member --peers a:7000,b:7000,c:7000 train.py
    """
    try:
        addresses = parse_peers(peers)
        own = address or find_own(addresses)
        if not secret(os.environ):
            raise InvalidArgumentError(
                f"Members must share a key, or anybody could join: set {KEY} to the same secret "
                "on each."
            )
        majority = len(addresses) // 2 + 1
        code = _run(own, addresses, min_ranks or majority, script_argv(argv, sys.executable))
    except (OSError, ValueError) as error:
        raise typer.BadParameter(str(error)) from error
    sys.exit(code if code >= 0 else 128 - code)


def _run(address: str, peers: Sequence[str], min_ranks: int, argv: Sequence[str]) -> int:
    try:
        from tfdist.cli.member.log import Log
        from tfdist.cli.member.member import Member
    except ImportError as error:
        raise typer.BadParameter(
            f"Members need pysyncobj and cryptography: pip install 'tfdist[member]' ({error})."
        ) from error

    state_home = pathlib.Path(os.environ.get("XDG_STATE_HOME", "~/.local/state")).expanduser()
    job = zlib.crc32(" ".join(sorted(peers)).encode())
    journal = state_home / "tfdist" / f"{address.replace(':', '-')}-{job:x}.log"
    log = Log(address, peers, secret(os.environ), journal)
    try:
        return Member(log, address, peers, min_ranks, argv).run()
    finally:
        log.destroy()


def parse_peers(text: str) -> tuple[str, ...]:
    """Parses and checks `--peers`."""
    peers = tuple(filter(None, text.split(",")))
    if not peers or len(set(peers)) < len(peers) or not all(map(_is_address, peers)):
        raise InvalidArgumentError(
            "Each member in --peers needs a distinct address, as host:port.", peers=text
        )
    return peers


def _is_address(text: str) -> bool:
    host, _, port = text.rpartition(":")
    return bool(host) and port.isdecimal()


def find_own(peers: Sequence[str]) -> str:
    """Returns the peer whose host is this machine."""
    local = [peer for peer in peers if is_this_machine([peer.rpartition(":")[0]])]
    if len(local) != 1:
        raise InvalidArgumentError(
            "Cannot tell which peer this machine is: pass --address.",
            peers=peers,
            local_peers=local,
        )
    return local[0]
