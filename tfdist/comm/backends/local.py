"""The backend of a single process, whose collectives return their arguments."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from tfdist.cluster.launch import Launch
from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.control_plane import ControlPlane

if TYPE_CHECKING:
    import tensorflow as tf


class LocalControlPlane(ControlPlane):
    """The control plane of a single process."""

    rank = 0
    size = 1

    def all_gather_array(self, array: np.ndarray) -> np.ndarray:
        return array

    def broadcast_array(self, array: np.ndarray, root: int = 0) -> np.ndarray:
        return array


class LocalBackend(Backend):
    """The backend of a single process."""

    name = "local"
    size = 1

    def all_reduce(self, tensors: list[tf.Tensor], name: str) -> list[tf.Tensor]:
        return list(tensors)

    def all_gather(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        return tensor


def connect(launch: Launch | None) -> tuple[LocalControlPlane, LocalBackend]:
    """Creates the control plane and the backend."""
    return LocalControlPlane(), LocalBackend()
