"""The server's account of an epoch: which worker has which batch."""

import math
from typing import NamedTuple


class Arrival(NamedTuple):
    """A gradient that has reached the server."""

    worker: int
    batch: int
    staleness: int


class _Taken(NamedTuple):
    batch: int
    read_at: int  # the number of updates in the weights that went with it


class BatchQueue:
    """Hands out the numbers of an epoch's batches, so that each batch is trained on once.

    The length of the data may be unknown, so numbers are handed out until a worker finds the end.

    Attributes:
        arrivals: The gradients so far, in the order of the updates.
        end: The number of the first batch that is not to be handed out.

    Example:
        >>> queue = BatchQueue(max_staleness=1)
        >>> queue.take(worker=0), queue.take(worker=1), queue.is_within_bound
        (0, 1, False)
        >>> queue.finish(worker=1), queue.is_within_bound
        (Arrival(worker=1, batch=1, staleness=0), False)
        >>> queue.finish(worker=0), queue.is_within_bound
        (Arrival(worker=0, batch=0, staleness=1), True)
    """

    def __init__(self, max_staleness: int | None) -> None:
        self._max_staleness = max_staleness
        self.arrivals: list[Arrival] = []
        self.end = math.inf
        self._next = 0
        self._taken: dict[int, _Taken] = {}
        self._returned: list[int] = []

    @property
    def has_batch(self) -> bool:
        return bool(self._returned) or self._next < self.end

    @property
    def is_within_bound(self) -> bool:
        """Whether handing out another batch keeps all gradients within `max_staleness`.

        That must hold in whichever order the gradients arrive.
        """
        if self._max_staleness is None or not self._taken:
            return True
        oldest = min(taken.read_at for taken in self._taken.values())
        return len(self.arrivals) - oldest + len(self._taken) <= self._max_staleness

    @property
    def unfinished(self) -> list[int]:
        """The batches that were handed out, and whose gradients have not arrived."""
        return sorted([*self._returned, *(taken.batch for taken in self._taken.values())])

    def take(self, worker: int) -> int:
        """Gives a worker the first batch that nobody has, and returns its number."""
        if self._returned:
            batch = self._returned.pop(0)
        else:
            batch = self._next
            self._next += 1
        self._taken[worker] = _Taken(batch, len(self.arrivals))
        return batch

    def finish(self, worker: int) -> Arrival:
        """Records that the gradient of a worker's batch has arrived."""
        batch, read_at = self._taken.pop(worker)
        self.arrivals.append(Arrival(worker, batch, len(self.arrivals) - read_at))
        return self.arrivals[-1]

    def end_at(self, worker: int, end: int) -> None:
        """Records that a worker's data has ended after `end` batches.

        If the worker has taken a batch, that batch lies past the end and is dropped.
        """
        self._taken.pop(worker, None)
        self.end = min(self.end, end)
        self._returned = [batch for batch in self._returned if batch < self.end]

    def close(self) -> None:
        """Stops handing out batches."""
        self.end = 0
        self._returned = []

    def take_back(self) -> None:
        """Takes all unfinished batches back from their workers, to hand them out again."""
        self._returned = [batch for batch in self.unfinished if batch < self.end]
        self._taken = {}
