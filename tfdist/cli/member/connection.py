"""An encrypted connection between two members."""

import contextlib
import hmac
import itertools
import socket
import struct
import time
from collections.abc import Iterator

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from tfdist.errors import CommunicationError

MAX_BYTES = 2**22
_MAX_UNSENT_BYTES = 4 * MAX_BYTES
_LENGTH = struct.Struct("!I")
_HEARTBEAT_S = 0.5
_SILENCE_S = 3.0


class Connection:
    """Length-prefixed messages under AES-GCM, with heartbeats; no method blocks.

    Its key derives from the handshake's `hello`, which has a random part. The client numbers its
    messages with even nonces and the server with odd ones, so none can be replayed or reflected.
    """

    def __init__(
        self, connection: socket.socket, key: bytes, hello: bytes, *, is_server: bool
    ) -> None:
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket = connection
        self._cipher = AESGCM(hmac.digest(key, b"session" + hello, "sha256"))
        self._sent = itertools.count(1 if is_server else 0, step=2)
        self._received = itertools.count(0 if is_server else 1, step=2)
        self._outgoing = bytearray()
        self._incoming = bytearray()
        self._sent_s = self._received_s = time.monotonic()

    def send(self, data: bytes) -> bool:
        """Queues a message for `poll` to send, and returns whether it was queued.

        If too many bytes are already waiting, the message is dropped; Raft repeats what is lost.
        """
        if len(self._outgoing) > _MAX_UNSENT_BYTES:
            return False
        encrypted = self._cipher.encrypt(next(self._sent).to_bytes(12, "big"), data, None)
        self._outgoing += _LENGTH.pack(len(encrypted)) + encrypted
        self._sent_s = time.monotonic()
        return True

    def poll(self) -> Iterator[bytes]:
        """Yields the messages that have arrived, then sends the queued ones.

        Raises `OSError` if the peer is gone or silent, or if a message is corrupt.
        """
        now_s = time.monotonic()
        with contextlib.suppress(BlockingIOError):
            part = self.socket.recv(2**16)
            if not part:
                raise CommunicationError("The member has closed the connection.")
            self._incoming += part
            self._received_s = now_s
        if now_s - self._received_s > _SILENCE_S:
            raise CommunicationError("The member is not responding.")

        for message in iter(self._next_message, None):
            # An empty message is a heartbeat.
            if message:
                yield message

        if now_s - self._sent_s > _HEARTBEAT_S:
            self.send(b"")
        with contextlib.suppress(BlockingIOError):
            if self._outgoing:
                sent_bytes = self.socket.send(self._outgoing)
                del self._outgoing[:sent_bytes]

    def _next_message(self) -> bytes | None:
        if len(self._incoming) < _LENGTH.size:
            return None
        length = _LENGTH.unpack_from(self._incoming)[0]
        if length > MAX_BYTES:
            raise CommunicationError(
                f"A member's message must not exceed {MAX_BYTES} bytes.", length=length
            )
        end = _LENGTH.size + length
        if len(self._incoming) < end:
            return None
        encrypted = bytes(self._incoming[_LENGTH.size : end])
        del self._incoming[:end]
        try:
            return self._cipher.decrypt(next(self._received).to_bytes(12, "big"), encrypted, None)
        except InvalidTag as error:
            raise CommunicationError(
                "A member's message was modified or replayed in transit."
            ) from error
