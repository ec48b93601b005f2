"""Ends the waits of a step that another rank will never finish."""

from tfdist.errors import RankMismatchError


class Interrupt:
    """A signal that a rank has failed, shared by the transports that carry one strategy's tensors.

    The transports check the signal only while they are idle, so it does not slow steps down.

    Attributes:
        reason: Which rank has failed, and why. It is never cleared, since the messages in flight
            would enter the next collective.
    """

    reason = ""

    def check(self) -> None:
        """Raises `RankMismatchError` if `reason` is set."""
        if self.reason:
            raise RankMismatchError(
                "A rank has failed within a step, which cannot be finished or undone: restart "
                "the job from a checkpoint.",
                ranks=self.reason,
            ) from None
