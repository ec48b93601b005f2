"""Comparisons between ranks that a step's barrier runs on demand."""

from collections.abc import Callable
from typing import NamedTuple, Protocol

from tfdist.comm.coordinator import Coordinator

NORM_SHIFT = 40
NORM_RANGE = 2**16
NORM_MASK = (NORM_RANGE - 1) << NORM_SHIFT
"""The bits of a fingerprint that hold the rounded norm of a sample; barriers let them differ."""
# A barrier sums the batch sizes. The bits above them count the ranks that ask for a comparison.
_DUE = 2**44

GatherTexts = Callable[[str], list[str]]


class Request(NamedTuple):
    """What a rank tells the others in a barrier.

    Attributes:
        is_due: Whether this rank asks for the comparison.
        state: A text that should be equal on all ranks. If it differs, the comparison runs.
    """

    is_due: bool
    state: str


class Comparison(Protocol):
    """A check that needs its own messages, and so runs only when some rank asks for it."""

    def prepare(self, norm: int) -> Request:
        """Returns this rank's request. It is called once before each barrier."""

    def run(self, norm: int, gather: GatherTexts) -> None:
        """Compares the ranks. This is a collective: every rank must call it."""

    def finish(self) -> None:
        """Called after each barrier, unless the comparison has raised because the ranks differ.

        In that case, the next barrier compares the ranks again.
        """


def barrier_with_comparison(
    coordinator: Coordinator,
    purpose: str,
    value: int,
    fingerprint: int,
    comparison: Comparison | None,
) -> int:
    """Runs `Coordinator.barrier`, and then the comparison if it is due on any rank.

    This is a collective: every rank must call it. Either all ranks pass a comparison, or none does.
    """
    checksum = fingerprint & ~NORM_MASK
    if comparison is None:
        return coordinator.barrier(purpose, value, checksum)

    norm = (fingerprint & NORM_MASK) >> NORM_SHIFT
    request = comparison.prepare(norm)
    if request.is_due:
        value += _DUE
    coordinator.state = request.state
    num_due, total = divmod(coordinator.barrier(purpose, value, checksum), _DUE)
    if num_due or not coordinator.is_state_equal:
        comparison.run(norm, coordinator.gather_texts)
    comparison.finish()
    return total
