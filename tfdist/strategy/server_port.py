"""Closes the port of a gRPC server in this process, and keeps its connections.

TensorFlow's server has no authentication, runs any graph that it is sent, and always listens on all
interfaces. It has no call that stops only its listener, so this works on its file descriptors.
"""

import contextlib
import errno
import os
import socket
import tempfile
from collections.abc import Iterator

_DESCRIPTORS = "/proc/self/fd"
_TCP_OPTIONS = {
    # Firewalls and NAT forget a connection after as little as four silent minutes. The kernel sends
    # these probes even while a scheduler has suspended the job.
    "TCP_KEEPIDLE": 60,
    "TCP_KEEPINTVL": 60,
    # A connection cannot be reopened, so it must outlast an outage. gRPC would give up after 20 s.
    "TCP_KEEPCNT": 127,
    "TCP_USER_TIMEOUT": 0,
}


class ServerPort:
    """The port of a gRPC server, which can be closed and opened again.

    Create this object before the server starts, so that closing the port does not wait for the
    disk. The closed port stays bound, so that no other program can take the server's place.
    """

    def __init__(self, port: int) -> None:
        self.port = port
        self._decoy = _unreachable_listener()
        self._listeners: dict[int, socket.socket] = {}  # our copies, by gRPC's descriptors

    def take_over(self) -> None:
        """Finds the listeners of the server, which has just started, and closes them.

        Raises:
            OSError: If nothing in this process listens on the port, or it cannot be closed.
        """
        # Without dual-stack sockets, IPv4 and IPv6 each have a listener.
        found = [handle.fileno() for handle in _sockets_on(self.port) if _is_listening(handle)]
        if not found:
            raise OSError(errno.ENOENT, "this process has no listener on that port")
        self._listeners = {descriptor: _wrap(os.dup(descriptor)) for descriptor in found}
        self._close()

    @contextlib.contextmanager
    def opened(self) -> Iterator[None]:
        """Lets the server accept connections within this block."""
        try:
            for descriptor, listener in self._listeners.items():
                listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                listener.listen(socket.SOMAXCONN)
                os.dup2(listener.fileno(), descriptor, inheritable=False)
            yield
        finally:
            self._close()

    def clients(self) -> list[str]:
        """Returns the host of each connection that the server has accepted and still has."""
        hosts = []
        for connection in self._connections():
            with contextlib.suppress(OSError):
                hosts.append(connection.getpeername()[0].removeprefix("::ffff:"))
        return sorted(hosts)

    def keep_clients(self) -> None:
        """Makes the accepted connections survive long silences, and outages of the network."""
        for connection in self._connections():
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for name, value in _TCP_OPTIONS.items():
                connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)

    def drop_clients(self) -> None:
        """Ends all accepted connections."""
        for connection in self._connections():
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def _close(self) -> None:
        for descriptor, listener in self._listeners.items():
            # `shutdown` wakes gRPC, which gives up for good if `accept` then fails. On the decoy it
            # only finds no client.
            os.dup2(self._decoy.fileno(), descriptor, inheritable=False)
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
            if _is_listening(listener):
                # Unlike `close`, this also reaches the copies in forked children.
                listener.shutdown(socket.SHUT_RDWR)
        if any(map(_is_listening, _sockets_on(self.port))):
            raise OSError(errno.EBUSY, "it still listens")

    def _connections(self) -> Iterator[socket.socket]:
        own = {listener.fileno() for listener in self._listeners.values()}
        return (handle for handle in _sockets_on(self.port) if handle.fileno() not in own)


def _sockets_on(port: int) -> Iterator[socket.socket]:
    """Yields this process's TCP sockets whose local port is `port`.

    Each socket object is valid only until the loop moves on, when it is detached from its file
    descriptor. The descriptor itself stays open.
    """
    for name in os.listdir(_DESCRIPTORS):
        try:
            handle = _wrap(int(name))
        except OSError:  # not a socket, or closed by now
            continue
        try:
            if _local_tcp_port(handle) == port:
                yield handle
        finally:
            handle.detach()


def _wrap(descriptor: int) -> socket.socket:
    # Without this flag, Python would change the socket's mode after `socket.setdefaulttimeout`.
    return socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=descriptor)


def _local_tcp_port(handle: socket.socket) -> int | None:
    with contextlib.suppress(OSError):
        is_stream = handle.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE) == socket.SOCK_STREAM
        if is_stream and handle.family in (socket.AF_INET, socket.AF_INET6):
            return int(handle.getsockname()[1])
    return None


def _is_listening(handle: socket.socket) -> bool:
    try:
        return bool(handle.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))
    except OSError:  # a connection that gRPC has just closed
        return False


def _unreachable_listener() -> socket.socket:
    """Returns a listening socket to which nobody can connect, since its file is deleted."""
    listener = socket.socket(socket.AF_UNIX)
    listener.setblocking(False)
    with tempfile.TemporaryDirectory(prefix="tfdist-") as folder:
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            # The folder's own path may exceed the 107 bytes of a socket's address.
            listener.bind(f"{_DESCRIPTORS}/{descriptor}/decoy")
        finally:
            os.close(descriptor)
    listener.listen()
    return listener
