"""Short messages between processes that do not know what the other one says next."""

import json
import select
import socket
import struct
from collections.abc import Mapping
from typing import Any

Word = dict[str, Any]
"""Plain values by name."""
_LENGTH = struct.Struct("!I")


def send_word(connection: socket.socket, word: Word) -> None:
    """Sends a word; raises `OSError` if the other one has ended, or cannot be reached."""
    data = json.dumps(word).encode()
    connection.sendall(_LENGTH.pack(len(data)) + data)


def receive_word(connection: socket.socket) -> Word:
    """Waits for a word; raises `OSError` as well."""
    (length,) = _LENGTH.unpack(_exactly(connection, _LENGTH.size))
    word: Word = json.loads(_exactly(connection, length))
    return word


def _exactly(connection: socket.socket, length: int) -> bytes:
    data = b""
    while len(data) < length:
        if not (part := connection.recv(length - len(data))):
            raise ConnectionError("it has ended")
        data += part
    return data


def readable(connections: Mapping[int, socket.socket], timeout_ms: int) -> list[int]:
    """Whose connections have something to read, or are broken; waits for one of them."""
    if not connections:
        return []
    poll, by_number = select.poll(), {connection.fileno(): rank for rank, connection in connections.items()}
    for number in by_number:
        poll.register(number, select.POLLIN)
    return [by_number[number] for number, _ in poll.poll(timeout_ms)]
