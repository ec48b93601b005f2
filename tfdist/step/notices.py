"""Log messages about how a step runs and is compiled."""

import logging
import weakref

from tfdist.cluster.notice import notice

_log = logging.getLogger(__name__)


class Notices:
    """A logger that emits each message once per model.

    Steps are traced once per replica, or run eagerly many times, so messages would repeat.
    """

    def __init__(self) -> None:
        self._logged: weakref.WeakKeyDictionary[object, set[str]] = weakref.WeakKeyDictionary()

    def warn_once(self, model: object | None, message: str) -> None:
        if self._is_new(model, message):
            _log.warning(message)

    def log_fallback(self, model: object | None, reason: str) -> None:
        if self._is_new(model, reason):
            notice(_log, "The step of %s is not compiled: %s.", type(model).__name__, reason)

    def _is_new(self, model: object | None, line: str) -> bool:
        logged = self._logged.setdefault(self if model is None else model, set())
        is_new = line not in logged
        logged.add(line)
        return is_new
