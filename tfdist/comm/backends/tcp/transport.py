"""Messages by TCP."""

from __future__ import annotations

import collections
import os
import select
import socket
import time
from collections.abc import Callable, Sequence

import numpy as np

from tfdist.comm.backends.p2p.transport import Transport
from tfdist.comm.backends.tcp.mesh import Mesh

_LOOK_AFTER_MS = 1000


class TcpTransport(Transport):
    """Point-to-point messages on connections of their own; used by one thread at a time.

    Args:
        mesh: Connects the ranks; all of them make a transport at the same time.
        ranks: The ranks to reach, this one among them. Defaults to all.

    Attributes:
        awake_s: How long to look again for what comes, after others have had the core, before this thread sleeps: to wake up takes
            as long as a short message.
    """

    awake_s = 0.0

    def __init__(self, mesh: Mesh, ranks: Sequence[int] | None = None) -> None:
        self._mesh, self._got_on_s = mesh, 0.0
        self._links: dict[int, _Link] = {}
        self.connect(range(mesh.size) if ranks is None else ranks)

    def connect(self, ranks: Sequence[int]) -> None:
        """Reaches these ranks from now on, by new connections; what was under way is lost."""
        self._mesh.close_connections(link.connection for link in self._links.values())
        self._links = {}
        self._ranks = list(ranks)
        self.rank, self.size = self._ranks.index(self._mesh.rank), len(self._ranks)
        opened = self._mesh.open(self._ranks)
        self._links = {self._ranks.index(rank): _Link(self._mesh, rank, each) for rank, each in opened.items()}

    def send(self, view: np.ndarray, destination: int) -> Request:
        link, request = self._links[destination], Request(view)
        link.outgoing.append(request)
        link.send()
        return request

    def receive(self, view: np.ndarray, source: int) -> Request:
        request = Request(view)
        self._links[source].incoming.append(request)
        return request

    def among(self, groups: Sequence[Sequence[int]]) -> TcpTransport:
        mine = next(group for group in groups if self.rank in group)
        return TcpTransport(self._mesh, [self._ranks[place] for place in mine])

    def wait_some(self, requests: list[Request | None]) -> list[int]:
        self._got_on_s = time.monotonic()
        while True:
            if done := [index for index, request in enumerate(requests) if request is not None and not request.left]:
                for index in done:
                    requests[index] = None
                return done
            self._move()

    def _move(self) -> None:
        """Waits until some connection can go on, and lets it."""
        poll, by_number = select.poll(), {}
        for link in self._links.values():
            if events := select.POLLOUT * bool(link.outgoing) | select.POLLIN * bool(link.incoming):
                poll.register(link.connection, events)
                by_number[link.connection.fileno()] = link
        if self._mesh.alarm is not None:
            poll.register(self._mesh.alarm, select.POLLIN)
        # What has arrived is read first: who has sent all that is wanted may end.
        ready = [(number, events) for number, events in self._wait_for(poll) if number != self._mesh.alarm]
        now_s = time.monotonic()
        if ready:
            self._got_on_s = now_s
        else:
            self._mesh.look()
            if now_s - self._got_on_s > self._mesh.patience_s:
                self._mesh.note_broken()
                raise ConnectionError("A rank has kept the others waiting for too long.")
        for number, events in ready:
            if events & ~select.POLLOUT:
                by_number[number].receive()
            if events & select.POLLOUT:
                by_number[number].send()

    def _wait_for(self, poll: select.poll) -> list[tuple[int, int]]:
        while time.monotonic() - self._got_on_s < self.awake_s:
            if found := poll.poll(0):
                return found
            os.sched_yield()
        return poll.poll(_LOOK_AFTER_MS)


class Request:
    """A message under way: what of it is left."""

    __slots__ = ("left",)

    def __init__(self, view: np.ndarray) -> None:
        self.left = view.reshape(-1).view(np.uint8).data


class _Link:
    """One connection, and what waits for it."""

    def __init__(self, mesh: Mesh, rank: int, connection: socket.socket) -> None:
        self._mesh, self._rank, self.connection = mesh, rank, connection
        self.outgoing: collections.deque[Request] = collections.deque()
        self.incoming: collections.deque[Request] = collections.deque()

    def send(self) -> None:
        """Sends as much as the connection takes now."""
        while self.outgoing and self._finish(self.outgoing, self.connection.send):
            pass

    def receive(self) -> None:
        """Receives what is there, up to the end of a message, which somebody may wait for."""
        if self.incoming:
            self._finish(self.incoming, self.connection.recv_into)

    def _finish(self, waiting: collections.deque[Request], move: Callable[[memoryview], int]) -> bool:
        """Moves what can be moved now of the first message that waits; returns whether it is through."""
        request = waiting[0]
        while request.left:
            try:
                moved = move(request.left)
            except BlockingIOError:
                return False
            except OSError as error:
                raise self._broken(str(error)) from error
            if not moved:
                raise self._broken("it has ended")
            request.left = request.left[moved:]
        waiting.popleft()
        return True

    def _broken(self, reason: str) -> ConnectionError:
        self._mesh.note_broken()
        return ConnectionError(f"The connection to {self._mesh.name(self._rank)} is broken: {reason}.")
