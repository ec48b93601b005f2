"""The interface of out-of-band messages, which arrive while collectives hang."""

from collections.abc import Iterator
from typing import Any, Protocol

Message = dict[str, Any]
"""A JSON object."""


class Mailbox(Protocol):
    """Small JSON messages between any two ranks.

    No method blocks, and none raises an error if a rank is lost. Only one thread uses a mailbox.
    """

    def send(self, rank: int, message: Message) -> None:
        """Sends a message to another rank."""

    def receive(self) -> Iterator[tuple[int, Message]]:
        """Returns the messages that have arrived, with their senders.

        A broken connection may be reported as `{"lost": True}`.
        """
