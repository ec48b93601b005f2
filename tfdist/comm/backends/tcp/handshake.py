"""The handshake by which both ends of a connection prove that they know the job's key, which may be
empty.

```
client    hello, a                    a and b are random nonces
server    b
client    HMAC(key, "1" hello a b)    first, or any client would get material for an offline guess
server    HMAC(key, "2" hello a b)
```
"""

import hashlib
import hmac
import os
import socket
from collections.abc import Callable

from tfdist.errors import CommunicationError

HANDSHAKE_S = 20.0  # a busy process answers late
_NONCE_BYTES = 16
_PROOF_BYTES = 32


def call(connection: socket.socket, hello: bytes, key: bytes) -> bool:
    """The client's side: sends `hello`, and returns whether both sides have proved the key."""
    mine = os.urandom(_NONCE_BYTES)
    connection.sendall(hello + mine)
    theirs = connection.recv(_NONCE_BYTES, socket.MSG_WAITALL)
    if not theirs:  # the server has closed the connection
        return False
    connection.sendall(_prove(key, b"1" + hello + mine + theirs))
    return hmac.compare_digest(
        connection.recv(_PROOF_BYTES, socket.MSG_WAITALL), _prove(key, b"2" + hello + mine + theirs)
    )


class ServerHandshake:
    """The server's side, one read at a time, for a `hello` of `hello_bytes` that `is_expected`."""

    def __init__(
        self,
        connection: socket.socket,
        key: bytes,
        hello_bytes: int,
        is_expected: Callable[[bytes], bool],
    ) -> None:
        self._connection = connection
        self._key = key
        self._hello_bytes = hello_bytes
        self._is_expected = is_expected
        self._received = self._nonce = b""

    def advance(self) -> bytes | None:
        """Reads once.

        Returns `hello` when the client has proved the key, and raises `OSError` if it has failed
        to.
        """
        first = self._hello_bytes + _NONCE_BYTES
        wanted = first + _PROOF_BYTES * bool(self._nonce)
        if not (part := self._connection.recv(wanted - len(self._received))):
            raise CommunicationError("The client has closed the connection.")
        self._received += part
        if len(self._received) < wanted:
            return None
        if not self._is_expected(hello := self._received[: self._hello_bytes]):
            raise CommunicationError("The client is not a rank of this job.")
        if not self._nonce:
            self._nonce = os.urandom(_NONCE_BYTES)
            self._connection.sendall(self._nonce)
            return None
        transcript = self._received[:first] + self._nonce
        if not hmac.compare_digest(self._received[first:], _prove(self._key, b"1" + transcript)):
            raise CommunicationError("The client has a different key.")
        self._connection.sendall(_prove(self._key, b"2" + transcript))
        return hello


def _prove(key: bytes, text: bytes) -> bytes:
    return hmac.digest(key, text, hashlib.sha256)
