"""`tfdist member`: one of several processes that train together, with nobody above them."""

import os
import pathlib
import socket
import sys
import zlib
from collections.abc import Sequence
from typing import Annotated

import typer

from tfdist.cli.start import script_words
from tfdist.cluster.launch import KEY, secret


def member(
    words: Annotated[list[str], typer.Argument(metavar="SCRIPT [ARGUMENTS]...", help="The script, and what it is given.")],
    peers: Annotated[str, typer.Option(help="All members that have a vote, as a:7000,b:7000,c:7000; the same on each.")],
    address: Annotated[str, typer.Option(help="Which of them this one is; one more, if it is none of them.")] = "",
    least: Annotated[int, typer.Option("--min-np", min=0, help="Train while so many processes are there; 0: a majority.")] = 0,
) -> None:
    """Train with other machines, on each of which the same command runs, and none of which is needed.

    TFDIST_KEY=$(cat job.key) tfdist member --peers a:7000,b:7000,c:7000 train.py
    """
    try:
        places = parse_peers(peers)
        mine = address or find_own(places)
        if not secret(os.environ):
            raise ValueError(
                f"Members must share a key, or anybody could join them: set {KEY} to the same secret on each. Received: none."
            )
        code = _run(mine, places, least or len(places) // 2 + 1, script_words(words, sys.executable))
    except (OSError, ValueError) as error:
        raise typer.BadParameter(str(error)) from error
    sys.exit(code if code >= 0 else 128 - code)


def _run(address: str, peers: Sequence[str], least: int, words: Sequence[str]) -> int:
    try:
        from tfdist.cli.member.log import Log
        from tfdist.cli.member.member import Member
    except ImportError as error:
        raise ValueError(f"Members need pysyncobj and cryptography: pip install 'tfdist[member]' ({error}).") from error
    folder = pathlib.Path(os.environ.get("XDG_STATE_HOME", "~/.local/state")).expanduser() / "tfdist"
    job = zlib.crc32(" ".join(sorted(peers)).encode())
    log = Log(address, peers, secret(os.environ), folder / f"{address.replace(':', '-')}-{job:x}.log")
    try:
        return Member(log, address, peers, least, words).run()
    finally:
        log.destroy()


def parse_peers(text: str) -> tuple[str, ...]:
    """The addresses of members."""
    peers = tuple(filter(None, text.split(",")))
    wrong = [peer for peer in peers if not (peer.rpartition(":")[0] and peer.rpartition(":")[2].isdecimal())]
    if wrong or len(set(peers)) < max(len(peers), 1):
        raise ValueError(f"Each member needs an address of its own, as host:port. Received: --peers {text}.")
    return peers


def find_own(peers: Sequence[str]) -> str:
    """The member that this machine is."""
    here = [peer for peer in peers if _is_here(peer.rpartition(":")[0])]
    if len(here) != 1:
        raise ValueError(
            "Which member this machine is cannot be told by its addresses: say so by --address. Received: "
            f"--peers {','.join(peers)}, of which these are here: {', '.join(here) or 'none'}."
        )
    return here[0]


def _is_here(host: str) -> bool:
    try:
        socket.create_server((socket.gethostbyname(host), 0)).close()
    except OSError:
        return False
    return True
