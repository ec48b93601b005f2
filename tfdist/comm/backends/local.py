"""One process: the identity member, whose results are the arguments."""

from typing import Any

import numpy as np

from tfdist.cluster.launch import Launch
from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.control_plane import ControlPlane


class LocalControlPlane(ControlPlane):
    """The control of a job of one process."""

    rank, size = 0, 1

    def all_gather_array(self, array: np.ndarray) -> np.ndarray:
        return array

    def broadcast_array(self, array: np.ndarray, root: int = 0) -> np.ndarray:
        return array


class LocalBackend(Backend):
    """The engine of a job of one process."""

    name, size = "local", 1

    def all_reduce(self, tensors: list[Any], name: str) -> list[Any]:
        return list(tensors)

    def all_gather(self, tensor: Any, name: str) -> Any:
        return tensor


def connect(launch: Launch | None) -> tuple[LocalControlPlane, LocalBackend]:
    """Both parts of the communicator."""
    return LocalControlPlane(), LocalBackend()
