"""Control messages: length-prefixed JSON objects."""

import json
import select
import socket
import struct
from collections.abc import Mapping
from typing import Any

Message = dict[str, Any]
_LENGTH = struct.Struct("!I")


def send_message(connection: socket.socket, message: Message) -> None:
    """Sends a message; raises `OSError` if the peer has exited or is unreachable."""
    data = json.dumps(message).encode()
    connection.sendall(_LENGTH.pack(len(data)) + data)


def receive_message(connection: socket.socket) -> Message:
    """Waits for a message; raises `OSError` likewise."""
    (length,) = _LENGTH.unpack(_receive_exactly(connection, _LENGTH.size))
    return json.loads(_receive_exactly(connection, length))


def _receive_exactly(connection: socket.socket, length: int) -> bytes:
    data = b""
    while len(data) < length:
        if not (part := connection.recv(length - len(data))):
            raise ConnectionError("the peer has closed the connection")
        data += part
    return data


def readable(connections: Mapping[int, socket.socket], timeout_ms: int) -> list[int]:
    """Waits for connections that are readable or broken, and returns their ranks."""
    if not connections:
        return []
    poll, by_fd = select.poll(), {connection.fileno(): rank for rank, connection in connections.items()}
    for fd in by_fd:
        poll.register(fd, select.POLLIN)
    return [by_fd[fd] for fd, _ in poll.poll(timeout_ms)]
