"""Control messages: length-prefixed JSON objects."""

import json
import select
import socket
import struct
from collections.abc import Mapping

from tfdist.comm.backends.mailbox import Message
from tfdist.errors import CommunicationError

MAX_BYTES = 2**24
_LENGTH = struct.Struct("!I")


def send_message(connection: socket.socket, message: Message) -> None:
    """Sends a message; raises `OSError` if the peer has exited or is unreachable."""
    data = json.dumps(message).encode()
    connection.sendall(_LENGTH.pack(len(data)) + data)


def receive_message(connection: socket.socket) -> Message:
    """Waits for a message; raises `OSError` if it is malformed, too long, or the peer is lost."""
    buffer = bytearray()
    message = None
    while message is None:
        message = receive_part(connection, buffer)
    return message


def receive_part(
    connection: socket.socket, buffer: bytearray, max_bytes: int = MAX_BYTES
) -> Message | None:
    """Reads once into `buffer`, and returns the message if it is now complete, else None.

    A complete message is removed from `buffer`.
    """
    part = connection.recv(min(_missing_bytes(buffer, max_bytes), 2**16))
    if not part:
        raise ConnectionError("the peer has closed the connection")
    buffer += part
    if _missing_bytes(buffer, max_bytes):
        return None
    try:
        message = json.loads(buffer[_LENGTH.size :])
    except (ValueError, RecursionError):
        message = None
    if not isinstance(message, dict):
        raise CommunicationError(
            "A control message must be a JSON object.", start=bytes(buffer[:32])
        )
    buffer.clear()
    return message


def _missing_bytes(buffer: bytearray, max_bytes: int) -> int:
    length: int = _LENGTH.unpack_from(buffer)[0] if len(buffer) >= _LENGTH.size else 0
    if length > max_bytes:
        raise CommunicationError(
            f"A control message must not exceed {max_bytes} bytes.", length=length
        )
    return _LENGTH.size + length - len(buffer)


def readable(connections: Mapping[int, socket.socket], timeout_ms: int) -> list[int]:
    """Waits for connections that are readable or broken, and returns their ranks."""
    if not connections:
        return []
    poll = select.poll()
    by_fd = {connection.fileno(): rank for rank, connection in connections.items()}
    for fd in by_fd:
        poll.register(fd, select.POLLIN)
    return [by_fd[fd] for fd, _ in poll.poll(timeout_ms)]
