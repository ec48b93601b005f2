"""Opens a connection on its first use, without blocking.

The higher rank of a pair connects, and the lower one accepts. Neither waits here, so a transport
keeps checking for lost and stalled ranks while a peer does not answer.
"""

import logging
import os
import select
import socket
import time

from tfdist.cluster.launch import START_TIMEOUT, start_timeout_s
from tfdist.comm.backends.tcp.handshake import ClientHandshake
from tfdist.comm.backends.tcp.listener import NO_FILES_LEFT
from tfdist.comm.backends.tcp.mesh import SocketMesh

_log = logging.getLogger(__name__)

_RETRY_S = 0.05
_MAX_POLL_S = 1.0  # after a longer gap, this process was suspended or did something else


class Acceptor:
    """The lower rank's side, whose handshake runs in the listener's thread."""

    def __init__(self, mesh: SocketMesh, channel: int, rank: int) -> None:
        self._mesh = mesh
        self._channel = channel
        self._rank = rank

    def advance(self) -> socket.socket | None:
        """Returns the connection if it is open by now, else None.

        Raises `ConnectionError` if the peer has left without connecting.
        """
        # This is read first, since a peer may connect, send everything and leave at any moment.
        has_left = self._mesh.has_left(self._rank)
        connection = self._mesh.take_accepted(self._channel, self._rank)
        if connection is None and has_left:
            raise ConnectionError("the peer has left")
        return connection


class Dialer:
    """The higher rank's side, which retries until it is connected or the port proves blocked."""

    def __init__(self, mesh: SocketMesh, channel: int, rank: int) -> None:
        self._mesh = mesh
        self._channel = channel
        self._rank = rank
        self._handshake: ClientHandshake | None = None
        self._retry_at_s = 0.0
        self._timeout_s = start_timeout_s(os.environ, mesh.size, all_started=True)
        self._polled_at_s = time.monotonic()
        self._blocked_s = 0.0
        self._cause = "no answer"

    def register(self, poll: select.poll) -> None:
        """Makes `poll` return when the handshake can continue."""
        if self._handshake is not None:
            events = select.POLLIN if self._handshake.has_sent_hello else select.POLLOUT
            poll.register(self._handshake.connection, events)

    def advance(self) -> socket.socket | None:
        """Continues to connect, and returns the connection if it is open by now, else None.

        Raises `ConnectionError` if the peer has left or its port stays blocked.
        """
        if self._handshake is None and self._mesh.has_left(self._rank):
            raise ConnectionError("the peer has left")
        self._check_timeout()
        if time.monotonic() < self._retry_at_s:
            return None

        try:
            if self._handshake is None:
                self._handshake = self._mesh.dial(self._channel, self._rank)
            elif self._handshake.advance():
                return self._handshake.connection
        except BlockingIOError:
            pass
        except OSError as error:
            if error.errno in NO_FILES_LEFT:
                raise
            # A busy listener drops handshakes. Whether the peer is lost is for the mesh to say.
            self._cause = str(error)
            self._retry_later()
        return None

    def _check_timeout(self) -> None:
        now_s = time.monotonic()
        # The kernel accepts connections even for a busy or stopped peer, which may take any time.
        if self._handshake is None or not self._handshake.has_sent_hello:
            self._blocked_s += min(now_s - self._polled_at_s, _MAX_POLL_S)
        self._polled_at_s = now_s
        if self._blocked_s > self._timeout_s:
            reason = (
                f"its port has accepted no new connection for {self._timeout_s:g} s "
                f"({self._cause}). Firewalls must allow it for as long as the job runs; "
                f"{START_TIMEOUT} sets this limit"
            )
            # An elastic job catches the error, and reconnects.
            _log.warning("Cannot connect to %s: %s.", self._mesh.describe([self._rank]), reason)
            raise ConnectionError(reason)

    def _retry_later(self) -> None:
        if self._handshake is not None:
            self._mesh.close_connection(self._channel, self._handshake.connection)
        self._handshake = None
        self._retry_at_s = time.monotonic() + _RETRY_S
