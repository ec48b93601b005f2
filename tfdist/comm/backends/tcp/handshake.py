"""The handshake in which both ends prove that they know the job's key, which may be empty.

```
client    hello, a                    a and b are random nonces
server    b
client    HMAC(key, "1" hello a b)    first, or any client would get material for an offline guess
server    HMAC(key, "2" hello a b)    or a fixed refusal, if the client's proof is wrong
```

An empty key proves nothing, so the server then checks the client's address as well.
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
_REFUSAL = b"tfdist: wrong key".ljust(_PROOF_BYTES)


class RefusedError(CommunicationError):
    """A client has asked to join this job, but has another key or is on another host."""


class WrongKeyError(CommunicationError):
    """The server has refused this client's key, so another attempt is useless."""


def authenticate(connection: socket.socket, hello: bytes, key: bytes) -> None:
    """Sends `hello` as the client, and raises `OSError` unless both sides prove the key."""
    handshake = ClientHandshake(connection, hello, key)
    while not handshake.advance():
        pass


def call(connection: socket.socket, hello: bytes, key: bytes) -> bool:
    """Sends `hello` as the client, and returns whether both sides have proved the key."""
    try:
        authenticate(connection, hello, key)
    except CommunicationError:
        return False
    return True


class ClientHandshake:
    """The client's side, one step at a time, so that its socket need not block."""

    def __init__(self, connection: socket.socket, hello: bytes, key: bytes) -> None:
        self.connection = connection
        self.has_sent_hello = False
        self._key = key
        self._greeting = hello + os.urandom(_NONCE_BYTES)
        self._received = b""

    def advance(self) -> bool:
        """Sends the hello or reads once, and returns whether both sides have proved the key.

        Raises `BlockingIOError` if the socket is not ready, and another `OSError` on a failure.
        """
        if not self.has_sent_hello:
            self.connection.sendall(self._greeting)
            self.has_sent_hello = True
            return False

        has_nonce = len(self._received) >= _NONCE_BYTES
        wanted = _NONCE_BYTES
        if has_nonce:
            wanted += _PROOF_BYTES
        part = self.connection.recv(wanted - len(self._received))
        if not part:
            raise CommunicationError("The server has closed the connection.")
        self._received += part
        if len(self._received) < wanted:
            return False

        transcript = self._greeting + self._received[:_NONCE_BYTES]
        if not has_nonce:
            self.connection.sendall(_prove(self._key, b"1" + transcript))
            return False
        proof = self._received[_NONCE_BYTES:]
        if proof == _REFUSAL:
            raise WrongKeyError("The server has refused this key.")
        if not hmac.compare_digest(proof, _prove(self._key, b"2" + transcript)):
            raise CommunicationError("The server has a different key.")
        return True


class ServerHandshake:
    """The server's side of the handshake, one read at a time.

    The client's `hello` has `hello_bytes` bytes. `is_expected` tells whether to accept that
    `hello`, and may raise `RefusedError`.
    """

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
        self._received = b""
        self._nonce = b""

    def advance(self) -> bytes | None:
        """Reads once, and returns the client's `hello` if the client has now proved the key.

        Returns None while the handshake is incomplete, and raises `OSError` if it has failed.
        """
        first = self._hello_bytes + _NONCE_BYTES
        wanted = first
        if self._nonce:
            wanted += _PROOF_BYTES
        part = self._connection.recv(wanted - len(self._received))
        if not part:
            raise CommunicationError("The client has closed the connection.")
        self._received += part
        if len(self._received) < wanted:
            return None

        hello = self._received[: self._hello_bytes]
        if not self._is_expected(hello):
            raise CommunicationError("The client is not a rank of this job.")
        if not self._nonce:
            self._nonce = os.urandom(_NONCE_BYTES)
            self._connection.sendall(self._nonce)
            return None
        transcript = self._received[:first] + self._nonce
        if not hmac.compare_digest(self._received[first:], _prove(self._key, b"1" + transcript)):
            self._connection.sendall(_REFUSAL)
            raise RefusedError("it has a different key")
        self._connection.sendall(_prove(self._key, b"2" + transcript))
        return hello


def _prove(key: bytes, text: bytes) -> bytes:
    return hmac.digest(key, text, hashlib.sha256)
