"""Point-to-point messages over TCP."""

from __future__ import annotations

import collections
import os
import select
import socket
import time
from collections.abc import Callable, Sequence

import numpy as np

from tfdist.comm.backends import limits
from tfdist.comm.backends.interrupt import Interrupt
from tfdist.comm.backends.p2p.transport import as_bytes, Transport
from tfdist.comm.backends.tcp.connectors import Acceptor, Dialer
from tfdist.comm.backends.tcp.mesh import SocketMesh
from tfdist.errors import CommunicationError

_CHECK_INTERVAL_MS = 200
_MAX_CONNECT_POLL_MS = 20


class TcpTransport(Transport):
    """Point-to-point messages on dedicated connections; used by one thread at a time.

    Two ranks connect when both have posted their first message, so the first send to a rank may
    not complete before that rank receives.

    Args:
        mesh: Connects the ranks, all of which create a transport in the same order.
        ranks: The ranks to connect, including this one. Defaults to all.
        interrupt: Ends this transport's waits when a rank has failed.
    """

    def __init__(
        self,
        mesh: SocketMesh,
        ranks: Sequence[int] | None = None,
        interrupt: Interrupt | None = None,
    ) -> None:
        self._mesh = mesh
        self._progress_s = 0.0
        self._interrupt = interrupt or Interrupt()
        self._links: dict[int, _Link] = {}
        # The links that are not connected yet, by peer.
        self._connectors: dict[int, Acceptor | Dialer] = {}
        self._select(range(mesh.size) if ranks is None else ranks)

    def connect(self, ranks: Sequence[int]) -> None:
        """Continues with these mesh ranks on new connections; messages in flight are lost."""
        self._mesh.close_channel(self._channel)
        self._links = {}
        self._connectors = {}
        self._select(ranks)

    def _select(self, ranks: Sequence[int]) -> None:
        self._channel: int = self._mesh.create_channel()
        self._ranks = list(ranks)
        self.rank = self._ranks.index(self._mesh.rank)
        self.size = len(self._ranks)

    def send(self, view: np.ndarray, destination: int) -> Request:
        request = Request(view)
        if request.left:
            link = self._link(destination)
            link.outgoing.append(request)
            if destination not in self._connectors:
                link.send()
        return request

    def receive(self, view: np.ndarray, source: int) -> Request:
        request = Request(view)
        if request.left:
            self._link(source).incoming.append(request)
        return request

    def _link(self, peer: int) -> _Link:
        """Returns the link to a peer; a new one connects while this transport waits."""
        if peer not in self._links:
            mesh_rank = self._ranks[peer]
            if mesh_rank < self._mesh.rank:
                self._connectors[peer] = Dialer(self._mesh, self._channel, mesh_rank)
            else:
                self._connectors[peer] = Acceptor(self._mesh, self._channel, mesh_rank)
            self._links[peer] = _Link(self._mesh, mesh_rank)
        return self._links[peer]

    def among(self, groups: Sequence[Sequence[int]]) -> TcpTransport:
        own_group = next(group for group in groups if self.rank in group)
        return TcpTransport(
            self._mesh, [self._ranks[index] for index in own_group], self._interrupt
        )

    def wait_some(self, requests: list[Request | None]) -> list[int]:
        self._progress_s = time.monotonic()
        while True:
            done = []
            for index, request in enumerate(requests):
                if request is not None and not request.left:
                    done.append(index)
            if done:
                for index in done:
                    requests[index] = None
                return done
            self._progress()

    def _progress(self) -> None:
        """Waits until some connection is ready, and transfers what it can."""
        poll, by_fd = self._create_poll()
        ready = dict(self._wait_for(poll))
        has_alarm = self._mesh.alarm in ready
        has_progressed = self._advance_connectors()
        for fd, events in ready.items():
            if fd not in by_fd:
                continue
            has_progressed = True
            if events & ~select.POLLOUT:
                by_fd[fd].receive()
            if events & select.POLLOUT:
                by_fd[fd].send()

        # Pending data comes before the liveness check: a peer that has sent everything may exit.
        if has_progressed:
            self._progress_s = time.monotonic()
        else:
            self._check_peers(has_alarm=has_alarm)

    def _create_poll(self) -> tuple[select.poll, dict[int, _Link]]:
        """Returns a poll for all that this transport awaits, and the busy links by descriptor."""
        poll = select.poll()
        by_fd = {}
        for peer, link in self._links.items():
            events = 0
            if link.outgoing:
                events |= select.POLLOUT
            if link.incoming:
                events |= select.POLLIN
            if events and peer not in self._connectors:
                poll.register(link.connection, events)
                by_fd[link.connection.fileno()] = link
        for connector in self._connectors.values():
            if isinstance(connector, Dialer):
                connector.register(poll)
        if self._mesh.alarm is not None:
            poll.register(self._mesh.alarm, select.POLLIN)
        return poll, by_fd

    def _advance_connectors(self) -> bool:
        """Continues to connect the new links, and returns whether one has succeeded."""
        has_connected = False
        for peer, connector in list(self._connectors.items()):
            try:
                connection = connector.advance()
            except ConnectionError as error:
                raise self._links[peer].broken(str(error)) from error
            if connection is not None:
                self._links[peer].connection = connection
                del self._connectors[peer]
                has_connected = True
        return has_connected

    def _check_peers(self, *, has_alarm: bool) -> None:
        """Raises if a rank has failed, is lost, or has kept this one waiting for too long."""
        self._interrupt.check()
        idle_s = time.monotonic() - self._progress_s
        if not has_alarm and 1000 * idle_s < _CHECK_INTERVAL_MS:
            return
        self._mesh.check_peers()
        if idle_s > self._mesh.drop_slow_s:
            self._mesh.mark_broken()
            raise ConnectionError("A rank has kept the others waiting for too long.")

    def _wait_for(self, poll: select.poll) -> list[tuple[int, int]]:
        if self._connectors:
            # Nothing signals an accepted connection, so this sleeps for a quarter of the wait.
            idle_ms = 1000 * (time.monotonic() - self._progress_s)
            return poll.poll(min(idle_ms / 4, _MAX_CONNECT_POLL_MS))
        while time.monotonic() - self._progress_s < self.awake_s:
            if ready := poll.poll(0):
                return ready
            os.sched_yield()
        return poll.poll(0 if self._interrupt.reason else _CHECK_INTERVAL_MS)


class Request:
    """A message in flight; `left` holds the bytes that remain."""

    __slots__ = ("left",)

    def __init__(self, view: np.ndarray) -> None:
        self.left = as_bytes(view).data


class _Link:
    """One connection and its queues of requests."""

    # Set by the transport once the connection is open.
    connection: socket.socket

    def __init__(self, mesh: SocketMesh, rank: int) -> None:
        self._mesh = mesh
        self._rank = rank
        self.outgoing: collections.deque[Request] = collections.deque()
        self.incoming: collections.deque[Request] = collections.deque()

    def send(self) -> None:
        """Sends as much as the connection takes now."""
        while self.outgoing and self._transfer(self.outgoing, self.connection.send):
            pass

    def receive(self) -> None:
        """Receives what is available, stopping after one message, which the caller may await."""
        if self.incoming:
            self._transfer(self.incoming, self.connection.recv_into)

    def _transfer(
        self, waiting: collections.deque[Request], move: Callable[[memoryview], int]
    ) -> bool:
        """Advances the first request without blocking; returns whether it is complete."""
        request = waiting[0]
        while request.left:
            try:
                moved = move(request.left[: limits.MAX_BYTES])
            except BlockingIOError:
                return False
            except OSError as error:
                raise self.broken(str(error)) from error
            if not moved:
                raise self.broken("the peer has closed it")
            request.left = request.left[moved:]
        waiting.popleft()
        return True

    def broken(self, reason: str) -> ConnectionError:
        """Marks the mesh as broken, and returns the error to raise."""
        self._mesh.mark_broken()
        return CommunicationError(
            f"The connection to {self._mesh.describe([self._rank])} is broken: {reason}."
        )
