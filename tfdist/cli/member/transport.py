"""Carries Raft's messages in place of PySyncObj's transport, which unpickles what it receives."""

import collections
import contextlib
import hashlib
import logging
import os
import socket
import threading
from collections.abc import Sequence

from pysyncobj.node import Node, TCPNode
from pysyncobj.transport import Transport

from tfdist.cli.member.connection import Connection
from tfdist.cli.member.messages import decode, encode
from tfdist.comm.backends.mailbox import Message
from tfdist.comm.backends.tcp.handshake import call, ServerHandshake
from tfdist.comm.backends.tcp.listener import bind, Listener
from tfdist.comm.backends.tcp.ports import split_address

_log = logging.getLogger(__name__)

# The two parts of a handshake's hello.
_ROUTE_BYTES = 32
_RANDOM_BYTES = 16
_CONNECT_S = 2.0
_RETRY_S = 0.5


class MemberTransport(Transport):
    """The encrypted connections of one member to the others.

    A voting member connects to those with lower addresses. A member without a vote has an empty
    `address`, and connects to all.

    Other threads only connect and run handshakes. Everything else happens in `poll`, on PySyncObj's
    thread.
    """

    def __init__(self, address: str, others: Sequence[str], key: str) -> None:
        super().__init__(None, None, None)
        self._address = address
        self._key = hashlib.pbkdf2_hmac("sha256", key.encode(), b"tfdist member", 100_000)
        self._callers = {_route(other, address): other for other in ("", *others)}
        self._connections: dict[Node, Connection] = {}
        self._new: collections.deque[tuple[Node, Connection]] = collections.deque()
        self._closed = threading.Event()
        self._lock = threading.Lock()
        self._listener: Listener | None = None
        if address:
            self._listener = Listener(bind(address), self._greet, self._admit)
        for other in others:
            if not address or other < address:
                threading.Thread(
                    target=self._keep_connected, args=(other,), daemon=True, name="tfdist-member"
                ).start()

    def send(self, node: Node, message: Message) -> bool:
        if node not in self._connections:
            return False
        return self._connections[node].send(encode(message))

    def poll(self) -> None:
        """Reports new connections, messages and lost connections to PySyncObj."""
        while self._new:
            node, connection = self._new.popleft()
            self._drop(node)  # it may have restarted
            self._connections[node] = connection
            if isinstance(node, TCPNode):
                self._onNodeConnected(node)
            else:
                self._onReadonlyNodeConnected(node)

        for node, connection in list(self._connections.items()):
            try:
                for data in connection.poll():
                    self._onMessageReceived(node, decode(data))
            except (OSError, KeyError) as error:  # the latter for a missing field
                _log.info("Closing the connection to member %s: %r", node, error)
                self._drop(node)

    def destroy(self) -> None:
        if self._listener is not None:
            self._listener.close()
        with self._lock:
            self._closed.set()
        for _, connection in (*self._connections.items(), *self._new):
            connection.socket.close()

    def connect(self, other: str) -> Connection:
        """Connects to a voting member; raises `OSError` if it is silent or has another key."""
        hello = _route(self._address, other) + os.urandom(_RANDOM_BYTES)
        with socket.create_connection(split_address(other), _CONNECT_S) as connection:
            if not call(connection, hello, self._key):
                raise ConnectionRefusedError(other)
            return Connection(connection.dup(), self._key, hello, is_server=False)

    def _keep_connected(self, other: str) -> None:
        connection = None
        while not self._closed.is_set():
            with contextlib.suppress(OSError):
                if connection is None or connection.socket.fileno() < 0:
                    connection = self.connect(other)
                    with self._lock:
                        if self._closed.is_set():
                            connection.socket.close()
                        else:
                            self._new.append((TCPNode(other), connection))
            self._closed.wait(_RETRY_S)

    def _greet(self, connection: socket.socket) -> ServerHandshake:
        size = _ROUTE_BYTES + _RANDOM_BYTES
        return ServerHandshake(
            connection, self._key, size, lambda hello: hello[:_ROUTE_BYTES] in self._callers
        )

    def _admit(self, connection: socket.socket, hello: bytes) -> None:
        caller = self._callers[hello[:_ROUTE_BYTES]]
        node = TCPNode(caller) if caller else Node(hello[_ROUTE_BYTES:].hex())
        self._new.append((node, Connection(connection, self._key, hello, is_server=True)))

    def _drop(self, node: Node) -> None:
        connection = self._connections.pop(node, None)
        if connection is None:
            return
        connection.socket.close()
        if isinstance(node, TCPNode):
            self._onNodeDisconnected(node)
        else:
            self._onReadonlyNodeDisconnected(node)


def _route(client: str, server: str) -> bytes:
    return hashlib.sha256(f"tfdist member 1 {client} {server}".encode()).digest()
