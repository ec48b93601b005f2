"""Arrays of the host, between ranks of which one may be gone."""

from collections.abc import Callable
from typing import Any

import numpy as np

from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.backends.local import LocalControlPlane
from tfdist.elastic.retry import Operation, Retrier


class PlaceholderControlPlane(LocalControlPlane):
    """What a guest has in place of the others until it is let in: one rank before it that says the same."""

    rank, size = 1, 2

    def all_gather_array(self, array: np.ndarray) -> np.ndarray:
        return np.concatenate([array, array])


class ElasticControlPlane(ControlPlane):
    """Exchanges again, among those that are left, what a rank that is gone has interrupted.

    Attributes:
        plain: The same control.
        attempts: Begins anything again; None until the strategy is made.
    """

    def __init__(self, control: ControlPlane) -> None:
        self.plain = control
        self.attempts: Retrier | None = None

    @property
    def rank(self) -> int:  # type: ignore[override]
        return self.plain.rank

    @property
    def size(self) -> int:  # type: ignore[override]
        return self.plain.size

    def all_gather_array(self, array: np.ndarray) -> np.ndarray:
        return self._exchange(lambda: self.plain.all_gather_array(array))

    def all_reduce_array(self, array: np.ndarray) -> np.ndarray:
        return self._exchange(lambda: self.plain.all_reduce_array(array))

    def broadcast_array(self, array: np.ndarray, root: int = 0) -> np.ndarray:
        def broadcast() -> np.ndarray:
            received = self.plain.broadcast_array(array, root)
            self.plain.all_gather_array(np.zeros(1, np.int8))  # or the root could be two exchanges ahead
            return received

        return self._exchange(broadcast)

    def late_ranks(self) -> list[int]:
        return self.plain.late_ranks()

    def _exchange(self, exchange: Callable[[], Any]) -> Any:
        return exchange() if self.attempts is None else self.attempts.run(Operation(exchange))
