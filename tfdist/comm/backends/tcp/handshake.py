"""Mutual challenge-response authentication with the job's shared secret."""

import hashlib
import hmac
import os
import socket

_NONCE_BYTES, _PROOF_BYTES = 16, 32


def call(connection: socket.socket, hello: bytes, secret: bytes) -> bool:
    """The client's side: sends `hello`, and returns whether both sides have proved the secret, which may be empty.

    ```
    client    hello, a                       a and b are random nonces
    server    b
    client    HMAC(secret, "1" hello a b)    first, or any client would get material for an offline guess
    server    HMAC(secret, "2" hello a b)
    ```
    """
    mine = os.urandom(_NONCE_BYTES)
    connection.sendall(hello + mine)
    theirs = connection.recv(_NONCE_BYTES, socket.MSG_WAITALL)
    if not theirs:  # the server has closed the connection
        return False
    connection.sendall(_prove(secret, b"1" + hello + mine + theirs))
    return hmac.compare_digest(connection.recv(_PROOF_BYTES, socket.MSG_WAITALL), _prove(secret, b"2" + hello + mine + theirs))


def answer(connection: socket.socket, hello: bytes, secret: bytes) -> bool:
    """The server's side, after it has read `hello`; returns whether the client knows the secret."""
    nonces = connection.recv(_NONCE_BYTES, socket.MSG_WAITALL) + os.urandom(_NONCE_BYTES)
    connection.sendall(nonces[_NONCE_BYTES:])
    if not hmac.compare_digest(connection.recv(_PROOF_BYTES, socket.MSG_WAITALL), _prove(secret, b"1" + hello + nonces)):
        return False
    connection.sendall(_prove(secret, b"2" + hello + nonces))
    return True


def _prove(secret: bytes, text: bytes) -> bytes:
    return hmac.digest(secret, text, hashlib.sha256)
