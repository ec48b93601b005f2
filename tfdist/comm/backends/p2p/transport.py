"""The interface of point-to-point messages between ranks."""

from __future__ import annotations

import abc
from collections.abc import Sequence
from typing import Any

import numpy as np

# Longer messages are sent in chunks of this size.
DEFAULT_CHUNK_BYTES = 2**20
MAX_SLEEP_S = 2e-4


class Transport(abc.ABC):
    """Non-blocking sends and receives of NumPy views.

    Messages between two ranks match in the order in which both post them. A view must not be
    touched until its request completes.
    """

    rank: int
    size: int
    awake_s = 0.0
    """How long to poll before sleeping, since waking up takes as long as a short message."""
    max_sleep_s = MAX_SLEEP_S
    """The longest sleep between two polls, for a library that cannot wake a thread."""

    @abc.abstractmethod
    def send(self, view: np.ndarray, destination: int) -> object:
        """Starts to send a contiguous view; returns a request."""

    @abc.abstractmethod
    def receive(self, view: np.ndarray, source: int) -> object:
        """Starts to receive into a contiguous view of the length and dtype that was sent.

        Returns a request.
        """

    @abc.abstractmethod
    def among(self, groups: Sequence[Sequence[int]]) -> Transport:
        """Creates a transport for this rank's group among disjoint groups.

        This is a collective: every rank must call it.
        """

    @abc.abstractmethod
    def wait_some(self, requests: list[Any]) -> list[int]:
        """Waits until some requests complete, and returns their indices.

        At least one request must be pending.
        """

    def wait_all(self, requests: list[Any]) -> None:
        """Waits until all requests complete."""
        left = len(requests)
        while left:
            left -= len(self.wait_some(requests))


def as_bytes(array: np.ndarray) -> np.ndarray:
    """Returns a view of the bytes of a contiguous array."""
    return array.reshape(-1).view(np.uint8)
