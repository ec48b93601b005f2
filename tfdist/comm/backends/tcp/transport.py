"""Point-to-point messages over TCP."""

from __future__ import annotations

import collections
import os
import select
import socket
import time
from collections.abc import Callable, Sequence

import numpy as np

from tfdist.comm.backends.interrupt import Interrupt
from tfdist.comm.backends.p2p.transport import as_bytes, Transport
from tfdist.comm.backends.tcp.mesh import Mesh
from tfdist.errors import CommunicationError

_CHECK_INTERVAL_MS = 200


class TcpTransport(Transport):
    """Point-to-point messages on dedicated connections; used by one thread at a time.

    Args:
        mesh: Connects the ranks, all of which create a transport at the same time.
        ranks: The ranks to connect, including this one. Defaults to all.
        interrupt: Ends its waits.
    """

    # How long to poll before sleeping, since waking up takes as long as a short message.
    awake_s = 0.0

    def __init__(
        self, mesh: Mesh, ranks: Sequence[int] | None = None, interrupt: Interrupt | None = None
    ) -> None:
        self._mesh = mesh
        self._progress_s = 0.0
        self._interrupt = interrupt or Interrupt()
        self._links: dict[int, _Link] = {}
        self.connect(range(mesh.size) if ranks is None else ranks)

    def connect(self, ranks: Sequence[int]) -> None:
        """Continues with these mesh ranks on new connections; messages in flight are lost."""
        self._mesh.close_connections(link.connection for link in self._links.values())
        self._links = {}
        self._ranks = list(ranks)
        self.rank = self._ranks.index(self._mesh.rank)
        self.size = len(self._ranks)
        opened = self._mesh.open(self._ranks)
        self._links = {
            self._ranks.index(rank): _Link(self._mesh, rank, connection)
            for rank, connection in opened.items()
        }

    def send(self, view: np.ndarray, destination: int) -> Request:
        link = self._links[destination]
        request = Request(view)
        link.outgoing.append(request)
        link.send()
        return request

    def receive(self, view: np.ndarray, source: int) -> Request:
        request = Request(view)
        self._links[source].incoming.append(request)
        return request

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
        poll = select.poll()
        by_fd = {}
        for link in self._links.values():
            events = 0
            if link.outgoing:
                events |= select.POLLOUT
            if link.incoming:
                events |= select.POLLIN
            if events:
                poll.register(link.connection, events)
                by_fd[link.connection.fileno()] = link
        if self._mesh.alarm is not None:
            poll.register(self._mesh.alarm, select.POLLIN)
        # Pending data comes before the liveness check: a peer that has sent everything may exit.
        ready = [(fd, events) for fd, events in self._wait_for(poll) if fd != self._mesh.alarm]
        now_s = time.monotonic()
        if ready:
            self._progress_s = now_s
        else:
            self._interrupt.check()
            self._mesh.check_peers()
            if now_s - self._progress_s > self._mesh.patience_s:
                self._mesh.mark_broken()
                raise ConnectionError("A rank has kept the others waiting for too long.")
        for fd, events in ready:
            if events & ~select.POLLOUT:
                by_fd[fd].receive()
            if events & select.POLLOUT:
                by_fd[fd].send()

    def _wait_for(self, poll: select.poll) -> list[tuple[int, int]]:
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

    def __init__(self, mesh: Mesh, rank: int, connection: socket.socket) -> None:
        self._mesh = mesh
        self._rank = rank
        self.connection = connection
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
                moved = move(request.left)
            except BlockingIOError:
                return False
            except OSError as error:
                raise self._broken(str(error)) from error
            if not moved:
                raise self._broken("the peer has closed it")
            request.left = request.left[moved:]
        waiting.popleft()
        return True

    def _broken(self, reason: str) -> ConnectionError:
        self._mesh.mark_broken()
        return CommunicationError(
            f"The connection to {self._mesh.describe([self._rank])} is broken: {reason}."
        )
