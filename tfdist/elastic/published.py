"""What a job publishes for workers that have not joined it yet."""

import json
import logging
import sys

from tfdist.cluster.launch import NOBODY_LEFT
from tfdist.cluster.settings import differences
from tfdist.comm.backends.membership import Membership
from tfdist.errors import RankMismatchError

_log = logging.getLogger(__name__)


class Published:
    """The named messages that a joining worker can fetch from the running job.

    Every rank keeps all messages, since any rank may become the one that workers ask.
    """

    def __init__(self, members: Membership) -> None:
        self._members = members
        self._texts = dict[str, str]()

    def answer(self) -> bool:
        """Answers pending requests for messages; returns whether a worker is waiting to join."""
        return self._members.mesh.join_requests.answer(self._texts)

    def publish(self, name: str, message: bytes, *, replaces: bool = True) -> None:
        if replaces or name not in self._texts:
            self._texts[name] = sys.intern(message.hex())  # often the same as in the previous `fit`

    def ask(self, name: str) -> bytes:
        """Fetches the job's message, on a joining worker."""
        try:
            return bytes.fromhex(self._members.mesh.ask(name))
        except ConnectionError as error:
            _log.error("%s", error)
            raise SystemExit(NOBODY_LEFT) from error

    def share(self, name: str, message: bytes) -> bytes:
        """Publishes `message` under a name, and returns it.

        A joining worker ignores `message`, and publishes and returns the job's message of that
        name.
        """
        if self._members.is_joining:
            message = self.ask(name)
        self.publish(name, message)
        return message

    def publish_settings(self, name: str, settings: dict[str, object], *, compares: bool) -> None:
        """Publishes this rank's settings under a name.

        With `compares`, it first raises `RankMismatchError` if they differ from the job's settings.
        """
        text = json.dumps(settings, sort_keys=True, default=str)
        if compares:
            different = differences([json.loads(self.ask(name)), json.loads(text)])
            if different:
                raise RankMismatchError(
                    "This joining worker (as rank 1) trains differently from the job: use the "
                    "same script and packages.",
                    differences="; ".join(different),
                )
        self.publish(name, text.encode())
