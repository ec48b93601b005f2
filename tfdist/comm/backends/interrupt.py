"""Ends the waits of a step that another rank will never finish."""

from tfdist.errors import RankMismatchError


class Interrupt:
    """Shared by the transports that carry one strategy's tensors.

    They check it only while idle, so steps pay nothing.

    Attributes:
        reason: Which rank has failed, and why. It is never cleared, since the messages in flight
            would enter the next collective.
    """

    reason = ""

    def check(self) -> None:
        """Raises once there is a reason."""
        if self.reason:
            raise RankMismatchError(
                "A rank has failed within a step, which cannot be finished or undone: restart "
                "the job from a checkpoint.",
                ranks=self.reason,
            ) from None
