"""A full mesh of TCP connections, each authenticated both ways by the job's shared secret."""

import contextlib
import math
import os
import resource
import socket
import struct
import time
import zlib
from collections.abc import Collection, Iterable, Sequence

from tfdist.cluster.launch import secret
from tfdist.comm.backends.tcp.control_messages import readable
from tfdist.comm.backends.tcp.handshake import call, HANDSHAKE_S, ServerHandshake
from tfdist.comm.backends.tcp.listener import bind, Listener, NO_FILES_LEFT
from tfdist.comm.backends.tcp.ports import split_address
from tfdist.errors import CommunicationError

_HELLO = struct.Struct("!8sIII")
_MAGIC = b"tfdist 1"
_CONNECT_S = 2.0
_MAX_FILES = 2**16


class Mesh:
    """Connects every pair of ranks, by any number of channels.

    ```
    channel 0       carries no data: it breaks when a rank has died or its host is unreachable
    channel 1, 2    one for each `open`, which all ranks call in the same order
    ```

    A rank connects to lower ranks while a thread accepts higher ones, so ranks may start in any
    order.

    Args:
        rank: This process's rank, from 0.
        addresses: The host:port of each rank.
        timeout_s: How long to wait for all ranks to start.
        key: The job's key, unless TFDIST_KEY sets one.

    Attributes:
        alarm: A file descriptor that becomes readable when `check_peers` should be called, or None.
        patience_s: How long a straggler may keep the others waiting.
        pause_s: The polling interval while connecting.
    """

    alarm: int | None = None
    patience_s = math.inf
    pause_s = 0.05

    def __init__(
        self, rank: int, addresses: Sequence[str], timeout_s: float, key: str = ""
    ) -> None:
        self.rank = rank
        self.size = len(addresses)
        self._addresses = dict(enumerate(addresses))
        self._job = zlib.crc32(" ".join(addresses).encode())
        self._secret = (secret(os.environ) or key).encode()
        self._next_channel = 0
        self._accepted: dict[tuple[int, int], socket.socket] = {}
        self._opened: list[socket.socket] = []
        _raise_file_limit()
        self._listener = Listener(
            bind(rank, addresses, has_key=bool(self._secret)), self._greet, self._admit
        )
        self._watched: dict[int, socket.socket] = {}
        try:
            self._watched = self._rendezvous(timeout_s)
        except BaseException:
            self.close()  # a retry needs the port
            raise

    def _rendezvous(self, timeout_s: float) -> dict[int, socket.socket]:
        """Opens the connections that detect lost ranks."""
        return self.open(range(self.size), timeout_s)

    def open(
        self, ranks: Iterable[int], timeout_s: float = float("inf")
    ) -> dict[int, socket.socket]:
        """Opens the next channel to some ranks; all other ranks call it too.

        Raises:
            TimeoutError: If a rank does not connect in time.
            ConnectionError: If a rank has died.
        """
        channel = self._next_channel
        wanted = set(ranks) - {self.rank}
        end_s = time.monotonic() + timeout_s
        connections: dict[int, socket.socket] = {}
        seen: set[int] = set()
        while True:
            for rank in sorted(wanted):
                self._find(rank, channel, connections)
                if time.monotonic() > end_s:
                    break
            seen |= connections.keys()
            missing = sorted(wanted - connections.keys())
            if not missing:
                self._next_channel += 1
                return connections
            if self._listener.failure is not None:
                raise self._listener.failure
            if time.monotonic() > end_s:
                # Ranks that connected and left again have timed out too, and are not to blame.
                raise TimeoutError(
                    f"All processes must start within {timeout_s:g} s (TFDIST_START_TIMEOUT_S), "
                    f"and firewalls must allow their ports. Received by rank {self.rank}: nothing "
                    f"from {self.describe(wanted - seen or missing)}."
                )
            self.check_peers(missing)
            time.sleep(self.pause_s)

    def reserve_channel(self) -> int:
        """Takes the number of the next channel without opening it.

        All ranks call it, and get the same.
        """
        self._next_channel += 1
        return self._next_channel - 1

    def _find(self, rank: int, channel: int, connections: dict[int, socket.socket]) -> None:
        """Picks up a new connection to a rank, replacing an old one if the rank was restarted."""
        if rank in connections and _is_closed(connections[rank]):
            del connections[rank]
        if rank > self.rank:
            connection = self._accepted.pop((channel, rank), None)
        else:
            connection = None if rank in connections else self._connect(rank, channel)
        if connection is not None:
            connections[rank] = connection
            self._opened.append(connection)

    def check_peers(self, awaited: Collection[int] = ()) -> None:
        """Raises `CommunicationError` unless all ranks are alive."""
        if lost := readable(self._watched, 0):
            raise CommunicationError(f"Lost {self.describe(lost)}: exited or unreachable.")

    def close_connections(self, connections: Iterable[socket.socket]) -> None:
        """Closes connections that `open` has returned."""
        for connection in connections:
            connection.close()
            self._opened.remove(connection)

    def mark_broken(self) -> None:
        """Records that a connection to a rank is broken."""

    def close(self) -> None:
        """Closes the listener and all connections."""
        self._listener.close()
        for connection in (*self._opened, *self._accepted.values()):
            connection.close()

    def own_address(self) -> str:
        """Returns this host's address as remote ranks know it; local ranks may know another one."""
        addresses = [
            connection.getsockname()[0].removeprefix("::ffff:")
            for connection in self._watched.values()
        ]
        return next(
            (address for address in addresses if not address.startswith("127.")), "127.0.0.1"
        )

    def hosts(self) -> set[str]:
        """Returns the addresses of all ranks, as this one reaches them."""
        return {
            self.own_address(),
            *(sock.getpeername()[0].removeprefix("::ffff:") for sock in self._watched.values()),
        }

    def own_port(self) -> int:
        """Returns the port on which this process listens."""
        return self._listener.port

    def describe(self, ranks: Iterable[int]) -> str:
        """Names ranks and their addresses, for messages."""
        return ", ".join(f"rank {rank} at {self._addresses[rank]}" for rank in sorted(ranks))

    def _connect(self, rank: int, channel: int) -> socket.socket | None:
        """Connects to a rank; None if it is not listening, or fails the handshake."""
        try:
            connection = socket.create_connection(
                split_address(self._addresses[rank]), timeout=_CONNECT_S
            )
        except OSError as error:
            if error.errno in NO_FILES_LEFT:
                raise
            return None
        with contextlib.suppress(OSError):
            connection.settimeout(HANDSHAKE_S)
            if call(connection, _HELLO.pack(_MAGIC, self._job, channel, self.rank), self._secret):
                return _configure(connection)
        connection.close()
        return None

    def _greet(self, connection: socket.socket) -> ServerHandshake:
        return ServerHandshake(connection, self._secret, _HELLO.size, self._is_expected)

    def _is_expected(self, hello: bytes) -> bool:
        magic, job, channel, _ = _HELLO.unpack(hello)
        # A restarted rank asks for channels that are used up, and must wait until the others
        # restart too.
        return bool((magic, job) == (_MAGIC, self._job) and channel >= self._next_channel)

    def _admit(self, connection: socket.socket, hello: bytes) -> None:
        _, _, channel, rank = _HELLO.unpack(hello)
        self._accepted[channel, rank] = _configure(connection)


def _raise_file_limit() -> None:
    """Raises the limit on open files: each strategy has four connections to each rank."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _MAX_FILES if hard == resource.RLIM_INFINITY else min(_MAX_FILES, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def _is_closed(connection: socket.socket) -> bool:
    try:
        return not connection.recv(1, socket.MSG_PEEK)
    except BlockingIOError:
        return False
    except OSError:
        return True


def _configure(connection: socket.socket) -> socket.socket:
    """Disables Nagle's algorithm, and detects a lost host within 25 s by keepalive."""
    connection.setblocking(False)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    # The idle time and the interval are in seconds; the count is a number of probes.
    set_options(connection, TCP_KEEPIDLE=5, TCP_KEEPINTVL=5, TCP_KEEPCNT=4)
    return connection


def set_options(connection: socket.socket, **options: int) -> None:
    """Sets the TCP options that this system supports."""
    for name, value in options.items():
        if hasattr(socket, name):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
