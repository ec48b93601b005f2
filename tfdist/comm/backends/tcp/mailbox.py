"""Out-of-band messages over TCP."""

import contextlib
from collections.abc import Iterator

from tfdist.comm.backends.tcp.control_messages import Message, readable, receive_part, send_message
from tfdist.comm.backends.tcp.mesh import Mesh


class TcpMailbox:
    """A `Mailbox` on a channel of its own."""

    def __init__(self, mesh: Mesh) -> None:
        self._connections = mesh.open(range(mesh.size))
        self._buffers = {rank: bytearray() for rank in self._connections}

    def send(self, rank: int, message: Message) -> None:
        with contextlib.suppress(OSError, KeyError):
            send_message(self._connections[rank], message)

    def _readable_ranks(self) -> list[int]:
        still_open = {rank: sock for rank, sock in self._connections.items() if sock.fileno() >= 0}
        return readable(still_open, 0)

    def receive(self) -> Iterator[tuple[int, Message]]:
        while ranks := self._readable_ranks():
            for rank in ranks:
                try:
                    if message := receive_part(self._connections[rank], self._buffers[rank]):
                        yield rank, message
                except OSError:
                    del self._connections[rank]
                    yield rank, {"lost": True}
