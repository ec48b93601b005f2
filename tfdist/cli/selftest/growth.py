"""Decides from counts at the end of each epoch whether a process leaks a resource."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from tfdist.errors import InvalidArgumentError

MIN_EPOCHS = 20


class Allowance(NamedTuple):
    """How much a count may rise after the warm-up without being a leak."""

    fixed: int = 0
    per_epoch: float = 0.0
    per_step: float = 0.0


# Pools of threads and streams grow a little when a busy host lets more work queue up. One
# more in every fourth epoch is far less than a leak in a step, a `predict` call or a checkpoint.
_POOL = Allowance(per_epoch=0.25)
ALLOWANCES = {
    "threads": _POOL,
    "mappings": Allowance(fixed=8, per_epoch=0.25),  # allocators map more as their heaps fragment
    "descriptors": _POOL,
    "host bytes": Allowance(fixed=4 * 2**20, per_step=256),
    "GPU bytes": Allowance(per_epoch=128),  # half of TensorFlow's smallest allocation
    "streams": _POOL,
    "events": Allowance(per_epoch=0.5),  # one for each piece of work in the longest queue so far
    "communicators": Allowance(),
}


class Growth(NamedTuple):
    """A resource's count after the warm-up and at the end, and the rise that is allowed."""

    resource: str
    start: int
    end: int
    allowed: int

    @property
    def is_level(self) -> bool:
        """Whether the count rose by no more than is allowed."""
        return self.end - self.start <= self.allowed

    def __str__(self) -> str:
        return f"{self.resource} {self.start:,} to {self.end:,}"


def measure_growth(samples: Sequence[Mapping[str, int]], steps_per_epoch: int) -> list[Growth]:
    """Returns how much each resource has grown between the second and the last fifth of a run.

    The first fifth is the warm-up. A leak raises both the lowest and the highest count of a fifth,
    whereas threads and buffers that come and go move only one of the two. So the result compares
    either the lowest counts or the highest, whichever rose less.

    Args:
        samples: For each epoch, the counts by the names in `ALLOWANCES`.
        steps_per_epoch: The training steps between two samples.

    Raises:
        InvalidArgumentError: If there are fewer than `MIN_EPOCHS` samples.
    """
    if len(samples) < MIN_EPOCHS:
        raise InvalidArgumentError(
            f"Finding a leak takes {MIN_EPOCHS} epochs.", num_samples=len(samples)
        )
    window = len(samples) // 5
    epochs = len(samples) - 2 * window  # between the starts of the two windows
    growths = []
    for resource in samples[0]:
        counts = [sample[resource] for sample in samples]
        fixed, per_epoch, per_step = ALLOWANCES[resource]
        allowed = int(fixed + epochs * (per_epoch + steps_per_epoch * per_step))
        first, last = counts[window : 2 * window], counts[-window:]
        pairs = (min(first), min(last)), (max(first), max(last))
        start, end = min(pairs, key=lambda pair: pair[1] - pair[0])
        growths.append(Growth(resource, start, end, allowed))
    return growths
