"""A full mesh of TCP connections, each authenticated both ways by the job's shared secret."""

import collections
import contextlib
import functools
import math
import os
import resource
import socket
import struct
import threading
import time
import zlib
from collections.abc import Collection, Iterable, Sequence

from tfdist.cluster.launch import KEY, secret
from tfdist.comm.backends.mailbox import Message
from tfdist.comm.backends.tcp.control_messages import readable, receive_part, send_message
from tfdist.comm.backends.tcp.handshake import (
    authenticate,
    ClientHandshake,
    HANDSHAKE_S,
    ServerHandshake,
    WrongKeyError,
)
from tfdist.comm.backends.tcp.hosts import HostCheck
from tfdist.comm.backends.tcp.listener import bind, Listener, NO_FILES_LEFT
from tfdist.comm.backends.tcp.ports import split_address
from tfdist.errors import CommunicationError

_HELLO = struct.Struct("!8sIII")
_MAGIC = b"tfdist 2"
_CONNECT_S = 2.0
_NUMERIC = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV
_MAX_FILES = 2**16
_UNREACHABLE_MS = 25_000


class SocketMesh:
    """Connects every pair of ranks, by any number of channels.

    ```
    channel 0       connects all pairs from the start, and carries only out-of-band messages:
                    it breaks when a rank has died or its host is unreachable
    channel 1, 2    one for each `create_channel`, which all ranks call in the same order;
                    a pair connects when it first has a message
    ```

    A rank connects to lower ranks while a thread accepts higher ones, so ranks may start in any
    order.

    Args:
        rank: This process's rank, from 0.
        addresses: The host:port of each rank.
        timeout_s: How long to wait for all ranks to start.
        key: The job's key, unless TFDIST_KEY sets one. Without any, a rank is admitted only from
            the host in its address.

    Attributes:
        alarm: A file descriptor that becomes readable when `check_peers` should be called, or None.
        drop_slow_s: How long a straggler may keep the others waiting.
        pause_s: The polling interval while connecting.
    """

    alarm: int | None = None
    drop_slow_s = math.inf
    pause_s = 0.05

    def __init__(
        self, rank: int, addresses: Sequence[str], timeout_s: float, key: str = ""
    ) -> None:
        self.rank = rank
        self.size = len(addresses)
        self._addresses = dict(enumerate(addresses))
        self._job = zlib.crc32(" ".join(addresses).encode())
        self._secret = (secret(os.environ) or key).encode()
        self._host_check = HostCheck()
        self._next_channel = 0
        self._accepted: dict[tuple[int, int], socket.socket] = {}
        self._opened: list[socket.socket] = []
        # The connections of each channel that connects on demand.
        self._channels: dict[int, list[socket.socket]] = {}
        # The address family and numeric host at which each lower rank has answered.
        self._resolved: dict[int, tuple[socket.AddressFamily, str]] = {}
        self._mail: dict[int, list[tuple[int, Message]]] = collections.defaultdict(list)
        self._mail_buffers: dict[int, bytearray] = collections.defaultdict(bytearray)
        self._mail_lock = threading.Lock()
        self._lost_ranks: list[int] = []
        raise_file_limit()
        self._listener = Listener(bind(addresses[rank]), self._greet, self._admit)
        self._watched: dict[int, socket.socket] = {}
        try:
            self._watched = self._rendezvous(timeout_s)
        except BaseException:
            self.close()  # a retry needs the port
            raise

    def _rendezvous(self, timeout_s: float) -> dict[int, socket.socket]:
        """Opens the connections that detect lost ranks."""
        connections = self.open(range(self.size), timeout_s)
        for connection in connections.values():
            # Keepalive pauses while a message is unacknowledged.
            set_options(connection, TCP_USER_TIMEOUT=_UNREACHABLE_MS)
        return connections

    def open(
        self, ranks: Iterable[int], timeout_s: float = float("inf")
    ) -> dict[int, socket.socket]:
        """Opens the next channel to some ranks at once; all other ranks call it too.

        Raises:
            TimeoutError: If a rank does not connect in time.
            WrongKeyError: If a rank refuses this one's key while the job starts.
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
                    f"and firewalls must allow their ports.{self._keyless_hint()} Received by "
                    f"rank {self.rank}: nothing from {self.describe(wanted - seen or missing)}."
                )
            self.check_peers(missing)
            time.sleep(self.pause_s)

    def _keyless_hint(self) -> str:
        if self._secret:
            return ""
        return f" Set {KEY} if they connect from other addresses than those listed, as behind NAT."

    def reserve_channel(self) -> int:
        """Takes the number of the next channel without opening it.

        All ranks call it, and get the same number.
        """
        self._next_channel += 1
        return self._next_channel - 1

    def create_channel(self) -> int:
        """Returns the next channel, for `dial` and `take_accepted`; all ranks call it."""
        self._channels[self._next_channel] = []
        return self.reserve_channel()

    def dial(self, channel: int, rank: int) -> ClientHandshake:
        """Starts to connect to a lower rank, and returns the handshake that is still to run."""
        host, port = split_address(self._addresses[rank])
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        # A running job does not depend on a name server.
        family, host = self._resolved.get(rank, (family, host))
        connection = configure(socket.socket(family))
        self._channels[channel].append(connection)
        # `connect` returns before the connection is open; a failure shows in the handshake.
        with contextlib.suppress(OSError):
            connection.connect((host, port))
        return ClientHandshake(connection, self._hello(channel), self._secret)

    def take_accepted(self, channel: int, rank: int) -> socket.socket | None:
        """Returns the connection that a higher rank has opened; None if it has not yet."""
        with self._listener.lock:
            connection = self._accepted.pop((channel, rank), None)
        failure = self._listener.failure
        if connection is not None:
            self._channels[channel].append(connection)
        elif failure is not None:
            raise failure
        return connection

    def close_connection(self, channel: int, connection: socket.socket) -> None:
        """Closes one connection of a channel."""
        self._channels[channel].remove(connection)
        connection.close()

    def close_channel(self, channel: int) -> None:
        """Closes all connections of a channel, and refuses new ones."""
        with self._listener.lock:
            connections = self._channels.pop(channel)
            for number, rank in list(self._accepted):
                if number == channel:
                    connections.append(self._accepted.pop((channel, rank)))
        for connection in connections:
            connection.close()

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
        with self._mail_lock:
            self._read_mail()
        if self._lost_ranks:
            lost = self.describe(self._lost_ranks)
            raise CommunicationError(f"Lost {lost}: exited or unreachable.")

    def has_left(self, rank: int) -> bool:
        """Returns whether a rank has exited in a way that `check_peers` does not raise for."""
        return False

    def send_mail(self, channel: int, rank: int, message: Message) -> None:
        """Sends an out-of-band message without waiting; one to a lost rank is dropped."""
        with self._mail_lock, contextlib.suppress(OSError):
            send_message(self._watched[rank], {"channel": channel, "message": message})

    def receive_mail(self, channel: int) -> tuple[list[tuple[int, Message]], list[int]]:
        """Returns a channel's new messages with their senders, and all lost ranks in order."""
        with self._mail_lock:
            self._read_mail()
            return self._mail.pop(channel, []), list(self._lost_ranks)

    def _read_mail(self) -> None:
        """Sorts the messages that have arrived by channel, and records the lost ranks."""
        alive = {rank: sock for rank, sock in self._watched.items() if sock.fileno() >= 0}
        for rank in self._lost_ranks:
            alive.pop(rank, None)
        while ranks := readable(alive, 0):
            for rank in ranks:
                try:
                    envelope = receive_part(alive[rank], self._mail_buffers[rank])
                except OSError:
                    self._lost_ranks.append(rank)
                    del alive[rank]
                    continue
                if envelope is not None:
                    self._mail[envelope["channel"]].append((rank, envelope["message"]))

    def mark_broken(self) -> None:
        """Records that a connection to a rank is broken."""

    def close(self) -> None:
        """Closes the listener and all connections."""
        self._listener.close()
        for connections in (*self._channels.values(), self._opened, self._accepted.values()):
            for connection in connections:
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

    def host_of(self, rank: int) -> str:
        """Returns the host in a rank's address."""
        return self._addresses[rank].rpartition(":")[0]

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
        try:
            connection.settimeout(HANDSHAKE_S)
            authenticate(connection, self._hello(channel), self._secret)
            host, _ = socket.getnameinfo(connection.getpeername(), _NUMERIC)
            self._resolved[rank] = connection.family, host
            return configure(connection)
        except OSError as error:
            connection.close()
            # Later, the port may have passed from a lost rank to another job.
            if isinstance(error, WrongKeyError) and channel == 0:
                raise WrongKeyError(self.describe([rank])) from None
            return None

    def _hello(self, channel: int) -> bytes:
        return _HELLO.pack(_MAGIC, self._job, channel, self.rank)

    def _greet(self, connection: socket.socket) -> ServerHandshake:
        is_expected = functools.partial(self._is_expected, connection)
        return ServerHandshake(connection, self._secret, _HELLO.size, is_expected)

    def _is_expected(self, connection: socket.socket, hello: bytes) -> bool:
        magic, job, channel, rank = _HELLO.unpack(hello)
        if (magic, job) != (_MAGIC, self._job):
            return False
        if not self._secret:
            # A joining worker is not listed yet, and may be on any of the job's hosts.
            ranks = [rank] if rank in self._addresses else list(self._addresses)
            self._host_check.require(connection, [self.host_of(rank) for rank in ranks])
        # A restarted rank asks for channel 0, which is used up, and must wait until the others
        # restart too.
        return bool(channel >= self._next_channel or channel in self._channels)

    def _admit(self, connection: socket.socket, hello: bytes) -> None:
        _, _, channel, rank = _HELLO.unpack(hello)
        self._accepted[channel, rank] = configure(connection)


def raise_file_limit() -> None:
    """Raises the limit on open files: there is at least one connection to each rank."""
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


def configure(connection: socket.socket) -> socket.socket:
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
