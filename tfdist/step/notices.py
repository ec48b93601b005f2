"""Log messages about how a step was analyzed and compiled."""

import logging
import weakref

from tfdist import per_replica
from tfdist.cluster.notice import notice

_log = logging.getLogger(__name__)


class Notices:
    """A logger that emits each message once per model.

    Steps are traced once per replica, or run eagerly many times, so messages would repeat.
    """

    def __init__(self) -> None:
        self._logged: weakref.WeakKeyDictionary[object, set[str]] = weakref.WeakKeyDictionary()

    def warn(self, model: object | None, reason: str) -> None:
        if self._is_new(model, reason):
            _log.warning(
                "The step of %s may differ from that of one process: %s. To specify whether the "
                "replicas' gradients are averaged or summed, and silence this warning, %s.",
                "a custom training loop" if model is None else type(model).__name__,
                reason,
                per_replica.OVERRIDE,
            )

    def suppress(self, model: object | None, reason: str) -> None:
        self._is_new(model, reason)

    def warn_once(self, model: object | None, message: str) -> None:
        if self._is_new(model, message):
            _log.warning(message)

    def log_loss(self, model: object, decision: str) -> None:
        if self._is_new(model, decision):
            message = (
                "A loss of %s is %s; its gradients are scaled to those of one process. No change "
                "is needed."
            )
            notice(_log, message, type(model).__name__, decision)

    def log_fallback(self, model: object | None, reason: str) -> None:
        if self._is_new(model, reason):
            notice(_log, "The step of %s is not compiled: %s.", type(model).__name__, reason)

    def _is_new(self, model: object | None, line: str) -> bool:
        logged = self._logged.setdefault(self if model is None else model, set())
        is_new = line not in logged
        logged.add(line)
        return is_new
