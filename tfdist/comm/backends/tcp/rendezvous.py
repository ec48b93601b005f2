"""Finds the addresses of all ranks when a platform names only the master, its first task.

```
task      the handshake, then its rank, the number of tasks, its IP address and its free ports
master    once all tasks are connected: the addresses of all ranks, and a nonce
```

A task is either a script, which has one port, or a `tfdist run`, which has one port for each of its
processes. Until the master answers, tasks may start and restart in any order. The master's port is
free again afterwards.

Without TFDIST_KEY, the tasks derive the job's key from the nonce and the key of their handshake. So
the content of a key file is never sent, and stays out of the ranks' environment.
"""

import contextlib
import errno
import hmac
import logging
import os
import queue
import secrets
import socket
import threading
import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tfdist.cluster.authentication import find_key, wrong_key_error
from tfdist.cluster.events import shown_at_once
from tfdist.cluster.launch import KEY, Launch, MASTER_PORT, secret, START_TIMEOUT
from tfdist.cluster.platforms import INDEPENDENT, read_port
from tfdist.cluster.slurm import PORTS
from tfdist.cluster.variables import is_loopback
from tfdist.comm.backends.mailbox import Message
from tfdist.comm.backends.tcp.control_messages import (
    readable,
    receive_message,
    receive_part,
    send_message,
)
from tfdist.comm.backends.tcp.handshake import (
    authenticate,
    HANDSHAKE_S,
    ServerHandshake,
    WrongKeyError,
)
from tfdist.comm.backends.tcp.hosts import HostCheck, is_this_machine
from tfdist.comm.backends.tcp.listener import bind, Listener
from tfdist.comm.backends.tcp.mesh import configure, raise_file_limit
from tfdist.comm.backends.tcp.ports import split_address
from tfdist.errors import CommunicationError, LaunchError

_log = logging.getLogger(__name__)

_HELLO = b"tfdist rendezvous 2"
_MAX_REQUEST_BYTES = 2**14
_CONNECT_S = 5.0
_RETRY_S = 0.25
_POLL_S = 0.02
_WARN_S = 30.0


class Peers(NamedTuple):
    """The result of a rendezvous, for one task."""

    addresses: tuple[str, ...]  # host:port of all ranks
    first_rank: int  # the ranks of a task are consecutive
    key: str  # of this job alone; "" if the user has set one


class _Answer(NamedTuple):
    addresses: tuple[str, ...]
    first_rank: int
    nonce: str


class _Request(NamedTuple):
    rank: int
    size: int
    host: str
    ports: list[int]


def find_peers(launch: Launch, processes: int, timeout_s: float) -> Peers:
    """Exchanges addresses through `launch.master`, for a task that runs `processes` ranks.

    This is a collective: every task must call it.

    Raises:
        LaunchError: If a task does not arrive in time, tasks disagree about their ranks or their
            number, they share no key, or the master's port is in use.
    """
    host, port = split_address(launch.master)
    port = read_port(os.environ, MASTER_PORT, port)
    if is_this_machine(launch.listed_hosts) and not is_loopback(host):
        host = "127.0.0.1"
    key = find_key(launch, os.environ).encode()
    with _reserve_ports(processes, port) as ports, warn_if_slow(launch, timeout_s):
        if launch.rank != 0:
            answer = _ask_master(launch, (host, port), key, ports, timeout_s)
        else:
            master = _Master(_join_address(host, port), launch.size, key, launch.listed_hosts[1:])
            with contextlib.closing(master):
                master.wait_for_tasks(timeout_s)
                answer = master.answer(ports)
    job_key = hmac.digest(key, f"job {answer.nonce}".encode(), "sha256").hex()
    return Peers(answer.addresses, answer.first_rank, "" if secret(os.environ) else job_key)


@contextlib.contextmanager
def warn_if_slow(launch: Launch, timeout_s: float) -> Iterator[None]:
    """Explains a long wait for other processes, which would otherwise look like a hang."""
    message = (
        f"Rank {launch.rank} has waited {_WARN_S:g} s for the other ranks of {launch.launcher}, "
        f"and gives up after {timeout_s:g} s ({START_TIMEOUT}). If they run, check firewalls and "
        f"{KEY}."
    )
    if launch.master:
        message += f" To train without them, set {INDEPENDENT}=1."

    def warn() -> None:
        with shown_at_once():
            _log.warning(message)

    timer = threading.Timer(_WARN_S, warn)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()


class _Master:
    """Collects the requests of all other tasks, and answers them together.

    Without a `key`, it admits only clients on `hosts`.
    """

    def __init__(self, address: str, size: int, key: bytes, hosts: Sequence[str]) -> None:
        self._address = address
        self._size = size
        self._key = key
        self._hosts = hosts
        self._host_check = HostCheck()
        self._admitted: queue.SimpleQueue[socket.socket] = queue.SimpleQueue()
        self._unread: dict[socket.socket, bytearray] = {}
        self._connections: dict[int, socket.socket] = {}
        self._requests: dict[int, _Request] = {}
        raise_file_limit()
        self._listener = Listener(self._bind(), self._greet, self._admit)

    def wait_for_tasks(self, timeout_s: float) -> None:
        """Returns when all tasks are connected at the same time."""
        start_s = time.monotonic()
        while len(self._connections) < self._size - 1:
            if time.monotonic() - start_s > timeout_s:
                raise self._abort(
                    _timeout_message(timeout_s),
                    master=self._address,
                    missing=sorted(set(range(1, self._size)) - self._connections.keys()),
                )
            time.sleep(_POLL_S)
            self._read_requests()
            # A task sends nothing after its request, so these have exited, and may be restarted.
            for rank in readable(self._connections, 0):
                self._connections.pop(rank).close()

    def answer(self, own_ports: list[int]) -> _Answer:
        """Sends every task the addresses of all ranks, and returns the master's own answer."""
        # The next command of a fast task must not find this rendezvous.
        self._listener.close()
        own_host = self._own_host()
        addresses = [_join_address(own_host, port) for port in own_ports]
        first_ranks = {}
        for rank, request in sorted(self._requests.items()):
            first_ranks[rank] = len(addresses)
            host = own_host if is_loopback(request.host) else request.host
            addresses += [_join_address(host, port) for port in request.ports]

        nonce = secrets.token_hex(16)
        for rank, connection in self._connections.items():
            _reply(connection, _Answer(tuple(addresses), first_ranks[rank], nonce)._asdict())
        return _Answer(tuple(addresses), 0, nonce)

    def close(self) -> None:
        """Releases the port and all connections."""
        if not self._listener.is_closed:
            self._listener.close()
        while not self._admitted.empty():
            self._admitted.get().close()
        for connection in (*self._unread, *self._connections.values()):
            connection.close()

    def _bind(self) -> socket.socket:
        try:
            return bind(self._address)
        except OSError as error:
            raise LaunchError(
                f"Rank 0 cannot listen for the other ranks ({error}): set {MASTER_PORT} to the "
                "same free port on all nodes.",
                master=self._address,
            ) from error

    def _greet(self, connection: socket.socket) -> ServerHandshake:
        def is_expected(hello: bytes) -> bool:
            if hello == _HELLO and not self._key:
                self._host_check.require(connection, self._hosts)
            return hello == _HELLO

        return ServerHandshake(connection, self._key, len(_HELLO), is_expected)

    def _admit(self, connection: socket.socket, hello: bytes) -> None:
        self._admitted.put(configure(connection))

    def _read_requests(self) -> None:
        """Reads what has arrived, without waiting for a silent client."""
        while not self._admitted.empty():
            self._unread[self._admitted.get()] = bytearray()
        for connection, buffer in list(self._unread.items()):
            try:
                request = _receive_request(connection, buffer)
            except BlockingIOError:
                continue
            except OSError:
                del self._unread[connection]
                connection.close()
            else:
                del self._unread[connection]
                self._register(request, connection)

    def _register(self, request: _Request, connection: socket.socket) -> None:
        # The newer one wins, since a node that has crashed leaves its connection open.
        if request.rank in self._connections:
            with self._connections.pop(request.rank) as older:
                error = "Another process has joined the job with this rank."
                _reply(older, {"error": error, "received": {"rank": request.rank}})
        self._connections[request.rank] = connection
        self._requests[request.rank] = request
        if request.size != self._size:
            raise self._abort(
                f"Ranks 0 and {request.rank} disagree about the size of the job.",
                sizes=[self._size, request.size],
            )

    def _abort(self, message: str, **received: object) -> LaunchError:
        """Sends an error to all connected tasks, and returns that error for the caller to raise."""
        for connection in self._connections.values():
            _reply(connection, {"error": message, "received": received})
        return LaunchError(message, **received)

    def _own_host(self) -> str:
        """Returns the address at which other hosts have reached this one, or else loopback."""
        for connection in self._connections.values():
            host = _local_host(connection)
            if not is_loopback(host):
                return host
        return "127.0.0.1"


def _receive_request(connection: socket.socket, buffer: bytearray) -> _Request:
    """Reads a request; raises `BlockingIOError` while `buffer` holds only a part of it."""
    message = None
    while message is None:
        message = receive_part(connection, buffer, _MAX_REQUEST_BYTES)
    match message:
        case {"rank": int(rank), "size": int(size), "host": str(host), "ports": list(ports)}:
            if 0 < rank < size and all(isinstance(port, int) for port in ports):
                return _Request(rank, size, host, ports)
    raise CommunicationError("The client is not a task of this job.")


def _reply(connection: socket.socket, message: Message) -> None:
    # The ranks report a task that is lost now, when they fail to connect to it.
    with contextlib.suppress(OSError):
        connection.settimeout(HANDSHAKE_S)
        send_message(connection, message)


def _ask_master(
    launch: Launch, master: tuple[str, int], key: bytes, ports: list[int], timeout_s: float
) -> _Answer:
    """Repeats a request until it is answered: the master may be late, restart or lack a name."""
    end_s = time.monotonic() + timeout_s
    while True:
        try:
            reply = _request(launch, master, key, ports, end_s)
            break
        except WrongKeyError:
            raise wrong_key_error(launch, os.environ, _join_address(*master)) from None
        except OSError as error:
            if time.monotonic() + _RETRY_S > end_s:
                raise LaunchError(
                    _timeout_message(timeout_s), master=_join_address(*master), cause=str(error)
                ) from error
        time.sleep(_RETRY_S)

    if "error" in reply:
        raise LaunchError(reply["error"], **reply["received"])
    return _Answer(tuple(reply["addresses"]), reply["first_rank"], reply["nonce"])


def _request(
    launch: Launch, master: tuple[str, int], key: bytes, ports: list[int], end_s: float
) -> Message:
    with socket.create_connection(master, _CONNECT_S) as connection:
        configure(connection)
        connection.settimeout(HANDSHAKE_S)
        authenticate(connection, _HELLO, key)
        request = _Request(launch.rank, launch.size, _local_host(connection), ports)
        send_message(connection, request._asdict())
        while not readable({0: connection}, int(_RETRY_S * 1000)):
            if time.monotonic() > end_s:
                raise TimeoutError("the master is still waiting for other nodes")
        return receive_message(connection)


@contextlib.contextmanager
def _reserve_ports(count: int, master_port: int) -> Iterator[list[int]]:
    """Holds free ports, so that other tasks of this host choose different ones."""
    ports: list[int] = []
    with contextlib.ExitStack() as stack:
        while len(ports) < count:
            port = secrets.choice(PORTS)
            if port == master_port:
                continue
            try:
                stack.enter_context(socket.socket()).bind(("", port))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
            else:
                ports.append(port)
        yield ports


def _timeout_message(timeout_s: float) -> str:
    return (
        f"All nodes must run this command within {timeout_s:g} s ({START_TIMEOUT}), with the same "
        f"{KEY}, and reach the master's port. For a separate run on each, set {INDEPENDENT}=1."
    )


def _local_host(connection: socket.socket) -> str:
    return connection.getsockname()[0].removeprefix("::ffff:")


def _join_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
