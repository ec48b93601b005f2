"""How two processes of a job prove to each other that they know its secret."""

import hashlib
import hmac
import os
import socket

_NONCE_BYTES, _PROOF_BYTES = 16, 32


def call(connection: socket.socket, hello: bytes, secret: bytes) -> bool:
    """Says who calls; returns whether the other side knows the secret, which may be empty, and has seen that this one does.

    ```
    caller      hello, a                       a and b are random
    answerer    b
    caller      HMAC(secret, "1" hello a b)    first, or whoever calls would get something to guess the secret by
    answerer    HMAC(secret, "2" hello a b)
    ```
    """
    mine = os.urandom(_NONCE_BYTES)
    connection.sendall(hello + mine)
    theirs = connection.recv(_NONCE_BYTES, socket.MSG_WAITALL)
    if not theirs:  # it has hung up
        return False
    connection.sendall(_prove(secret, b"1" + hello + mine + theirs))
    return hmac.compare_digest(connection.recv(_PROOF_BYTES, socket.MSG_WAITALL), _prove(secret, b"2" + hello + mine + theirs))


def answer(connection: socket.socket, hello: bytes, secret: bytes) -> bool:
    """The other side of `call`, when the hello has been read; returns whether the caller knows the secret."""
    nonces = connection.recv(_NONCE_BYTES, socket.MSG_WAITALL) + os.urandom(_NONCE_BYTES)
    connection.sendall(nonces[_NONCE_BYTES:])
    if not hmac.compare_digest(connection.recv(_PROOF_BYTES, socket.MSG_WAITALL), _prove(secret, b"1" + hello + nonces)):
        return False
    connection.sendall(_prove(secret, b"2" + hello + nonces))
    return True


def _prove(secret: bytes, text: bytes) -> bytes:
    return hmac.digest(secret, text, hashlib.sha256)
