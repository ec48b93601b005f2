"""Those who want to join a job that is at work."""

import contextlib
import socket
from collections.abc import Iterable, Mapping

from tfdist.comm.backends.tcp.control_messages import readable, receive_word, send_word, Word

ASK = 2**32 - 1
"""The channel on which they call a rank."""
_ANSWER_S = 20.0


class Guests:
    """Who has called this rank, what they have asked, and who of them is ready to be let in."""

    def __init__(self, came: dict[tuple[int, int], socket.socket]) -> None:
        self._came = came
        self._questions: dict[int, str] = {}
        self.ready: dict[str, str] = {}
        """The address of each who is ready, by its number."""

    def answer(self, known: Mapping[str, str]) -> bool:
        """Tells guests what they have asked for, as soon as it is known, by name; returns whether one of them is ready."""
        asking = {rank: connection for (channel, rank), connection in list(self._came.items()) if channel == ASK}
        for rank in readable(asking, 0):
            try:
                asking[rank].settimeout(_ANSWER_S)
                word = receive_word(asking[rank])
            except OSError:
                self._forget(rank)  # it has ended
                continue
            if "address" in word:
                self.ready[str(rank)] = word["address"]
            else:
                self._questions[rank] = word["ask"]
        for rank in [rank for rank, name in self._questions.items() if name in known]:
            self._send(rank, {"answer": known[self._questions.pop(rank)]})
        return bool(self.ready)

    def let_in(self, ranks: Iterable[str], words: Word) -> None:
        """Tells those who are let in of the others."""
        for rank in self.ready.keys() & set(ranks):
            self._send(int(rank), words)
            self._forget(int(rank))

    def _send(self, rank: int, word: Word) -> None:
        with contextlib.suppress(OSError):  # it has ended, which will be seen
            send_word(self._came[ASK, rank], word)

    def _forget(self, rank: int) -> None:
        self._came.pop((ASK, rank)).close()
        self._questions.pop(rank, None)
        self.ready.pop(str(rank), None)
