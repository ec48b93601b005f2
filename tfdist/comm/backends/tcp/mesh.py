"""TCP connections between the ranks of a job."""

import contextlib
import errno
import logging
import math
import os
import resource
import socket
import struct
import threading
import time
import zlib
from collections.abc import Collection, Iterable, Sequence

from tfdist.cluster.launch import secret
from tfdist.comm.backends.tcp.control_messages import readable
from tfdist.comm.backends.tcp.handshake import answer, call
from tfdist.comm.backends.tcp.ports import split_address

_log = logging.getLogger(__name__)

_HELLO = struct.Struct("!8sIII")
_MAGIC = b"tfdist 1"
_CALL_S, _ANSWER_S = 2.0, 20.0  # a process that is busy answers late
_NO_FILES_LEFT = (errno.EMFILE, errno.ENFILE)
_FILES = 2**16


class Mesh:
    """Connects each rank with each other one, by as many connections as are asked for.

    ```
    channel 0       carries nothing: where it breaks, a rank has died, or its host cannot be reached
    channel 1, 2    one for each `open`, which all ranks call in the same order
    ```

    A rank calls those before it, and a thread answers those after it, so the order in which they start does not matter.

    Args:
        rank: This process's rank, from 0.
        addresses: Where each rank can be called, as host:port, by rank.
        timeout_s: How long to wait for all ranks to start.

    Attributes:
        alarm: The number of a file that can be read when `look` has something to say; None if nobody is to be woken by it.
        patience_s: How long one rank may keep the others waiting.
        pause_s: How long it waits before it looks again who has called.
    """

    alarm: int | None = None
    patience_s = math.inf
    pause_s = 0.05

    def __init__(self, rank: int, addresses: Sequence[str], timeout_s: float) -> None:
        self.rank, self.size = rank, len(addresses)
        self._addresses = dict(enumerate(addresses))
        self._job, self._secret = zlib.crc32(" ".join(addresses).encode()), secret(os.environ).encode()
        self._next_channel = 0
        self._came: dict[tuple[int, int], socket.socket] = {}
        self._opened: list[socket.socket] = []
        self._failure: OSError | None = None
        _allow_files()
        self._listener = _listen(addresses[rank])
        threading.Thread(target=self._answer, daemon=True, name="tfdist-answer").start()
        self._watched: dict[int, socket.socket] = {}
        try:
            self._watched = self._meet(timeout_s)
        except BaseException:
            self.close()  # whoever tries again needs the port
            raise

    def _meet(self, timeout_s: float) -> dict[int, socket.socket]:
        """The connections by which ranks see each other end."""
        return self.open(range(self.size), timeout_s)

    def open(self, ranks: Iterable[int], timeout_s: float = float("inf")) -> dict[int, socket.socket]:
        """New connections to some ranks, which open theirs to this one; all other ranks open some as well.

        Raises:
            TimeoutError: If some rank does not come in time.
            ConnectionError: If a rank has died.
        """
        channel, wanted, end_s = self._next_channel, set(ranks) - {self.rank}, time.monotonic() + timeout_s
        found: dict[int, socket.socket] = {}
        seen: set[int] = set()
        while True:
            for rank in sorted(wanted):
                self._find(rank, channel, found)
                if time.monotonic() > end_s:
                    break
            seen |= found.keys()
            if not (missing := sorted(wanted - found.keys())):
                self._next_channel += 1
                return found
            if self._failure is not None:
                raise self._failure
            if time.monotonic() > end_s:
                # Those that came and went have waited in vain as well.
                raise TimeoutError(self._describe(sorted(wanted - seen) or missing, timeout_s))
            self.look(missing)
            time.sleep(self.pause_s)

    def _find(self, rank: int, channel: int, found: dict[int, socket.socket]) -> None:
        """Takes a new connection to a rank, also in place of an old one: it may have been started again meanwhile."""
        if rank in found and _has_ended(found[rank]):
            del found[rank]
        if rank > self.rank:
            connection = self._came.pop((channel, rank), None)
        else:
            connection = None if rank in found else self._call(rank, channel)
        if connection is not None:
            found[rank] = connection
            self._opened.append(connection)

    def look(self, awaited: Collection[int] = ()) -> None:
        """Finds out whether all ranks are alive; else raises `ConnectionError`, which names those that are not."""
        if ended := readable(self._watched, 0):
            names = ", ".join(self.name(rank) for rank in sorted(ended))
            raise ConnectionError(f"These have ended, or cannot be reached any more: {names}.")

    def close_connections(self, connections: Iterable[socket.socket]) -> None:
        """Ends some that `open` has made."""
        for connection in connections:
            connection.close()
            self._opened.remove(connection)

    def note_broken(self) -> None:
        """Hears that a connection to a rank is broken."""

    def close(self) -> None:
        """Ends all connections."""
        self._listener.shutdown(socket.SHUT_RDWR)  # or the thread would go on waiting
        for connection in (self._listener, *self._opened, *self._came.values()):
            connection.close()

    def name(self, rank: int) -> str:
        """A rank for a person."""
        return f"rank {rank} at {self._addresses[rank]}"

    def _describe(self, missing: Sequence[int], timeout_s: float) -> str:
        names = ", ".join(self.name(rank) for rank in missing)
        return (
            f"All processes of a job must start within {timeout_s:g} s; TFDIST_START_TIMEOUT_S gives them longer. Start those that "
            f"are missing, and let a firewall pass their ports. Received by rank {self.rank}: nothing from {names}."
        )

    def _call(self, rank: int, channel: int) -> socket.socket | None:
        """A connection to a rank that listens; None if it does not, or answers as somebody else."""
        try:
            connection = socket.create_connection(split_address(self._addresses[rank]), timeout=_CALL_S)
        except OSError as error:
            if error.errno in _NO_FILES_LEFT:
                raise
            return None
        with contextlib.suppress(OSError):
            connection.settimeout(_ANSWER_S)
            if call(connection, _HELLO.pack(_MAGIC, self._job, channel, self.rank), self._secret):
                return _prepare(connection)
        connection.close()
        return None

    def _answer(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError as error:
                if error.errno not in _NO_FILES_LEFT:
                    return  # closed
                self._failure = error
                time.sleep(self.pause_s)
                continue
            try:
                connection.settimeout(_CALL_S)
                hello = connection.recv(_HELLO.size, socket.MSG_WAITALL)
                magic, job, channel, rank = _HELLO.unpack(hello)
                # A rank that was started again calls by numbers that were used up; it must wait for the others to be as well.
                is_known = (magic, job) == (_MAGIC, self._job) and channel >= self._next_channel
                if is_known and answer(connection, hello, self._secret):
                    self._came[channel, rank] = _prepare(connection)
                    continue
            except (OSError, struct.error) as error:
                _log.debug("Somebody called who is no rank: %s", error)
            connection.close()


def _listen(address: str) -> socket.socket:
    """Listens where others call: for this host only if that is where they are, else on all its interfaces."""
    host, port = split_address(address)
    try:
        if host in ("localhost", "::1") or host.startswith("127."):
            return socket.create_server((host, port), family=socket.AF_INET6 if host == "::1" else socket.AF_INET, backlog=1024)
        if socket.has_dualstack_ipv6():
            return socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True, backlog=1024)
        return socket.create_server(("", port), backlog=1024)
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        raise OSError(
            error.errno, f"Each process listens on a port of its own, and another program has this one. Received: {address}"
        ) from error


def _allow_files() -> None:
    """Lets this process open more files than most systems do at first: each strategy has three connections to each rank."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _FILES if hard == resource.RLIM_INFINITY else min(_FILES, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def _has_ended(connection: socket.socket) -> bool:
    try:
        return not connection.recv(1, socket.MSG_PEEK)
    except BlockingIOError:
        return False
    except OSError:
        return True


def _prepare(connection: socket.socket) -> socket.socket:
    """Sends at once what is short, and notices a host that is gone within 25 s."""
    connection.setblocking(False)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    set_options(connection, TCP_KEEPIDLE=5, TCP_KEEPINTVL=5, TCP_KEEPCNT=4)  # seconds, and how many questions
    return connection


def set_options(connection: socket.socket, **options: int) -> None:
    """Sets those options of TCP that this system has."""
    for name, value in options.items():
        if hasattr(socket, name):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
