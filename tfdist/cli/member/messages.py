"""Raft's messages as JSON.

PySyncObj keeps commands as pickles. These pickles are never sent: a command travels as the name and
arguments of a `Roster` method, from which the receiver builds its own pickle. Snapshots are
refused, since the log is never compacted.
"""

import json
import pickle
import reprlib

from tfdist.comm.backends.mailbox import Message
from tfdist.errors import CommunicationError

# The first byte of a command.
_CALL = b"\0"
_NO_OP = b"\1"
_METHOD = 0  # the number of `Log._change`
_MAX_COMMAND_BYTES = 2**16  # from here on PySyncObj would send an entry as parts of a pickle
_NUMBERS = {
    "term",
    "last_log_index",
    "last_log_term",
    "commit_index",
    "prevLogIdx",
    "prevLogTerm",
    "next_node_idx",
    "reset",
    "success",
    "request_id",
    "log_idx",
    "log_term",
    "error",
}


def encode(message: Message) -> bytes:
    """Encodes a message of this member's PySyncObj, whose only `bytes` values are commands."""
    return json.dumps(message, default=_call_arguments).encode()


def _call_arguments(command: bytes) -> object:
    if command[:1] != _CALL:
        return None
    return pickle.loads(command[1:])[1]


def decode(data: bytes) -> Message:
    """Decodes a message; raises `CommunicationError` for any field that members do not send."""
    try:
        return {name: _field(name, value) for name, value in json.loads(data).items()}
    except (ValueError, TypeError, AttributeError, RecursionError) as error:
        raise CommunicationError(
            "A member's message must be a JSON object with Raft's fields.", start=data[:32]
        ) from error


def _field(name: str, value: object) -> object:
    match name, value:
        case ("type", str()) | ("serialized" | "prevLogIdx" | "prevLogTerm", None):
            return value
        case "command", _:
            return _command(value)
        case "entries", list(entries):
            return [
                (_command(call), _field("log_idx", index), _field("term", term))
                for call, index, term in entries
            ]
        case _, int(number) if name in _NUMBERS and 0 <= number < 2**63:
            return number
    raise CommunicationError(
        "A member's message has an unknown field.", field=reprlib.repr((name, value))
    )


def _command(call: object) -> bytes:
    if call is None:
        return _NO_OP
    if isinstance(call, list) and _is_change(call):
        command = _CALL + pickle.dumps((_METHOD, tuple(call)), 2)
        if len(command) < _MAX_COMMAND_BYTES:
            return command
    raise CommunicationError(
        "A command must be a change of the roster.", command=reprlib.repr(call)
    )


def _is_change(call: list[object]) -> bool:
    """Returns whether a call is a valid roster change; one that raises would block the log."""
    match call:
        case ["offer" | "join", str(), str()] | ["leave", str()] | ["end" | "renew", int()]:
            return True
        case ["begin", int(), list(members)]:
            return all(isinstance(member, str) for member in members)
    return False
