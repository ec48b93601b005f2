"""The control plane of an elastic job."""

from collections.abc import Callable

import numpy as np

from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.backends.local import LocalControlPlane
from tfdist.elastic.retry import Operation, Retrier


class PlaceholderControlPlane(LocalControlPlane):
    """The control plane of a joining worker until it has joined the job.

    It pretends that the worker is rank 1 of 2, and that rank 0 always sends the same values.
    """

    rank = 1
    size = 2

    def all_gather_array(self, array: np.ndarray) -> np.ndarray:
        return np.concatenate([array, array])


class ElasticControlPlane(ControlPlane):
    """Retries a collective among the remaining ranks when one is lost in it.

    Attributes:
        plain: The control plane that it wraps.
        retrier: None until the strategy is created.
    """

    def __init__(self, control: ControlPlane) -> None:
        self.plain = control
        self.retrier: Retrier | None = None

    @property
    def rank(self) -> int:  # type: ignore[override]
        return self.plain.rank

    @property
    def size(self) -> int:  # type: ignore[override]
        return self.plain.size

    def all_gather_array(self, array: np.ndarray) -> np.ndarray:
        return self._retried(lambda: self.plain.all_gather_array(array))

    def all_reduce_array(self, array: np.ndarray) -> np.ndarray:
        return self._retried(lambda: self.plain.all_reduce_array(array))

    def broadcast_array(self, array: np.ndarray, root: int = 0) -> np.ndarray:
        def broadcast() -> np.ndarray:
            received = self.plain.broadcast_array(array, root)
            # Without this barrier, the root could get two collectives ahead of other ranks.
            self.plain.all_gather_array(np.zeros(1, np.int8))
            return received

        return self._retried(broadcast)

    def send_to_chief(self, array: np.ndarray, source: int) -> np.ndarray:
        # Losing a rank renumbers the others, so the caller retries its whole transaction instead of
        # this send.
        received = self.plain.send_to_chief(array, source)
        # Waiting ranks would see no progress, and evict the sender and the chief, so all ranks
        # synchronize after each send.
        self.plain.all_reduce_array(np.zeros(1, np.int64))
        return received

    def gather_to_chief(self, array: np.ndarray) -> np.ndarray:
        # A rank that has finished cannot give the result to the successor of a lost chief, so the
        # caller retries its whole transaction.
        return self.plain.gather_to_chief(array)

    def late_ranks(self) -> list[int]:
        return self.plain.late_ranks()

    def _retried(self, collective: Callable[[], np.ndarray]) -> np.ndarray:
        return collective() if self.retrier is None else self.retrier.run(Operation(collective))
