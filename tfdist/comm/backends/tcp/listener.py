"""A rank's listening port: where it is bound, and the thread that accepts connections."""

import contextlib
import errno
import logging
import selectors
import socket
import threading
import time
from collections.abc import Callable
from typing import cast

from tfdist.cluster.events import shown_at_once
from tfdist.cluster.launch import KEY
from tfdist.cluster.variables import is_loopback
from tfdist.comm.backends.tcp.handshake import HANDSHAKE_S, RefusedError, ServerHandshake
from tfdist.comm.backends.tcp.ports import split_address

_log = logging.getLogger(__name__)

NO_FILES_LEFT = (errno.EMFILE, errno.ENFILE)
MAX_PENDING = 512
_BACKLOG = 1024
_POLL_S = 1.0
_PAUSE_S = 0.05


class Listener:
    """Runs all handshakes concurrently in one thread, so that no client waits for a silent one.

    With more than `MAX_PENDING` unfinished handshakes, the oldest is dropped. A rank whose
    handshake is dropped connects again.

    Args:
        server: The listening socket.
        greet: Starts the handshake of a connection.
        admit: Takes over an authenticated connection, with its hello.

    Attributes:
        failure: The error from `accept` while the process is out of file descriptors; else None.
        lock: Held while a handshake advances. A thread that holds the lock can rely on `admit`
            having been called for every connection that a client considers open.
    """

    def __init__(
        self,
        server: socket.socket,
        greet: Callable[[socket.socket], ServerHandshake],
        admit: Callable[[socket.socket, bytes], None],
    ) -> None:
        self._server = server
        self._greet = greet
        self._admit = admit
        self.port = int(server.getsockname()[1])
        self.is_closed = False
        self.failure: OSError | None = None
        self.lock = threading.Lock()
        self._has_warned = False
        # Unfinished handshakes and their deadlines, the oldest first.
        self._pending: dict[socket.socket, tuple[ServerHandshake, float]] = {}
        self._selector = selectors.DefaultSelector()
        server.setblocking(False)
        self._selector.register(server, selectors.EVENT_READ)
        self._thread = threading.Thread(target=self._run, daemon=True, name="tfdist-answer")
        self._thread.start()

    def close(self) -> None:
        """Releases the port, and drops unfinished handshakes."""
        self.is_closed = True
        with contextlib.suppress(OSError):
            self._server.shutdown(socket.SHUT_RDWR)  # wakes the thread
        self._thread.join()
        self._selector.close()
        for sock in (self._server, *self._pending):
            sock.close()

    def _run(self) -> None:
        while not self.is_closed:
            for key, _ in self._selector.select(_POLL_S):
                ready = cast(socket.socket, key.fileobj)
                if ready is self._server:
                    self._accept(ready)
                elif ready in self._pending:
                    with self.lock:
                        self._advance(ready)
            self._drop_stale_handshakes()

    def _drop_stale_handshakes(self) -> None:
        while self._pending:
            oldest = next(iter(self._pending))
            _, deadline_s = self._pending[oldest]
            if len(self._pending) <= MAX_PENDING and deadline_s >= time.monotonic():
                return
            self._release(oldest).close()

    def _accept(self, server: socket.socket) -> None:
        try:
            connection, _ = server.accept()
        except OSError as error:  # other errors concern one client only
            if error.errno in NO_FILES_LEFT and self._pending:
                self._release(next(iter(self._pending))).close()
            elif error.errno in NO_FILES_LEFT:
                self.failure = error
                time.sleep(_PAUSE_S)
            return
        self.failure = None
        connection.setblocking(False)
        self._pending[connection] = self._greet(connection), time.monotonic() + HANDSHAKE_S
        self._selector.register(connection, selectors.EVENT_READ)

    def _advance(self, connection: socket.socket) -> None:
        try:
            handshake, _ = self._pending[connection]
            hello = handshake.advance()
            if hello is not None:
                self._admit(self._release(connection), hello)
        except OSError as error:
            _log.debug("Rejected a connection: %s", error)
            if isinstance(error, RefusedError) and not self._has_warned:
                self._warn_of_refusal(connection, error)
            self._release(connection).close()

    def _warn_of_refusal(self, connection: socket.socket, error: RefusedError) -> None:
        """Warns once, and does not fail: otherwise a stranger could fill the log or end the job."""
        self._has_warned = True
        with contextlib.suppress(OSError), shown_at_once():
            _log.warning(
                "Refused a client at %s, since %s. If it belongs to this job, set %s to the same "
                "secret for all processes.",
                connection.getpeername()[0].removeprefix("::ffff:"),
                error,
                KEY,
            )

    def _release(self, connection: socket.socket) -> socket.socket:
        if self._pending.pop(connection, None):
            self._selector.unregister(connection)
        return connection


def bind(address: str) -> socket.socket:
    """Returns a socket that listens on the port of `address`.

    A loopback address is bound as given. For any other address the socket listens on all
    interfaces, since other hosts may resolve the name to another interface, or to a NAT gateway.
    """
    host, port = split_address(address)
    try:
        if is_loopback(host):
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            return socket.create_server((host, port), family=family, backlog=_BACKLOG)
        if socket.has_dualstack_ipv6():
            return socket.create_server(
                ("", port), family=socket.AF_INET6, dualstack_ipv6=True, backlog=_BACKLOG
            )
        return socket.create_server(("", port), backlog=_BACKLOG)
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        raise OSError(
            error.errno, f"Another program is using this rank's port. Received: {address}"
        ) from error
