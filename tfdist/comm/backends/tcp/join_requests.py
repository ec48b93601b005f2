"""Requests of workers that want to join a running job."""

import contextlib
import re
import socket
import weakref
from collections.abc import Iterable, Mapping

from tfdist.comm.backends.mailbox import Message
from tfdist.comm.backends.tcp.control_messages import readable, receive_part, send_message
from tfdist.errors import CommunicationError

JOIN_CHANNEL = 2**32 - 1
_TIMEOUT_S = 20.0
_MAX_BYTES = 1024
_ADDRESS = re.compile(r"[\w.:%\[\]-]+:[0-9]{1,5}")


class JoinRequests:
    """The joining workers that are connected to this rank, and their pending questions."""

    def __init__(self, accepted: dict[tuple[int, int], socket.socket]) -> None:
        self._accepted = accepted
        self._questions: dict[int, str] = {}
        self._buffers: weakref.WeakKeyDictionary[socket.socket, bytearray] = (
            weakref.WeakKeyDictionary()
        )
        self.ready: dict[str, str] = {}
        """The address of each worker that is ready to be admitted, by its mesh rank."""

    def answer(self, known: Mapping[str, str]) -> bool:
        """Answers the questions whose names are in `known`; returns whether a worker is ready."""
        asking = {
            rank: connection
            for (channel, rank), connection in list(self._accepted.items())
            if channel == JOIN_CHANNEL
        }
        for rank in readable(asking, 0):
            try:
                self._read(rank, asking[rank])
            except BlockingIOError:
                pass  # training does not wait for the rest of a request
            except OSError:
                self._forget(rank)  # the worker has exited, or its request is malformed
        for rank in [rank for rank, name in self._questions.items() if name in known]:
            self._send(rank, {"answer": known[self._questions.pop(rank)]})
        return bool(self.ready)

    def admit(self, ranks: Iterable[str], membership: Message) -> None:
        """Sends the new membership to the admitted workers."""
        for rank in self.ready.keys() & set(ranks):
            self._send(int(rank), membership)
            self._forget(int(rank))

    def _read(self, rank: int, connection: socket.socket) -> None:
        connection.setblocking(False)
        buffer = self._buffers.setdefault(connection, bytearray())
        message = None
        while message is None:
            message = receive_part(connection, buffer, _MAX_BYTES)

        address = message.get("address")
        name = message.get("ask")
        if isinstance(address, str) and _ADDRESS.fullmatch(address):
            self.ready[str(rank)] = address
        elif isinstance(name, str):
            self._questions[rank] = name
        else:
            raise CommunicationError(
                "A request must have an address or a question.", request=message
            )

    def _send(self, rank: int, message: Message) -> None:
        with contextlib.suppress(OSError):  # the worker has exited, which is noticed later
            self._accepted[JOIN_CHANNEL, rank].settimeout(_TIMEOUT_S)
            send_message(self._accepted[JOIN_CHANNEL, rank], message)

    def _forget(self, rank: int) -> None:
        self._accepted.pop((JOIN_CHANNEL, rank)).close()
        self._questions.pop(rank, None)
        self.ready.pop(str(rank), None)
