"""Out-of-band messages over TCP."""

from collections.abc import Iterator

from tfdist.comm.backends.mailbox import Message
from tfdist.comm.backends.tcp.mesh import SocketMesh


class TcpMailbox:
    """A `Mailbox` on the connections that detect lost ranks; all ranks must create it.

    These connections are always open, so the mailbox reaches even a rank that could no longer
    answer a handshake. The mailbox does not work on an `ElasticMesh`, whose membership protocol
    reads the same connections.
    """

    def __init__(self, mesh: SocketMesh) -> None:
        self._mesh = mesh
        self._channel = mesh.reserve_channel()
        self._num_reported = 0

    def send(self, rank: int, message: Message) -> None:
        self._mesh.send_mail(self._channel, rank, message)

    def receive(self) -> Iterator[tuple[int, Message]]:
        messages, lost_ranks = self._mesh.receive_mail(self._channel)
        yield from messages
        for rank in lost_ranks[self._num_reported :]:
            self._num_reported += 1
            yield rank, {"lost": True}
