"""Arrays of the host, between processes that Horovod has started."""

import functools
import logging
import os
from collections.abc import Callable
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.backends.tcp.control_plane import TcpControlPlane
from tfdist.comm.backends.tcp.mesh import Mesh
from tfdist.comm.backends.tcp.ports import find_addresses
from tfdist.comm.backends.tcp.transport import TcpTransport

_log = logging.getLogger(__name__)

_START_S = 20.0


class HorovodControlPlane(ControlPlane):
    """Gathers and broadcasts by connections of ours; by Horovod where ranks do not reach each other so.

    Before each step ranks wait for a few numbers. Horovod looks for new messages now and then, which suits long ones.

    Args:
        hvd: The module `horovod.tensorflow`, initialised.
        connect: Called for the first message: Horovod's would start TensorFlow, which then takes no other GPUs. Returns None where
            ranks do not reach each other.
    """

    def __init__(self, hvd: Any, connect: Callable[[], TcpControlPlane | None]) -> None:
        self._hvd, self._connect = hvd, connect
        self.rank, self.size = hvd.rank(), hvd.size()

    @functools.cached_property
    def _own(self) -> TcpControlPlane | None:
        return self._connect()

    def all_gather_array(self, array: np.ndarray) -> np.ndarray:
        if self._own is not None:
            return self._own.all_gather_array(array)
        with tf.device("CPU:0"):
            return self._hvd.allgather(tf.constant(array), name=f"tfdist.gather.{array.dtype}").numpy()

    def all_reduce_array(self, array: np.ndarray) -> np.ndarray:
        if self._own is not None:
            return self._own.all_reduce_array(array)
        with tf.device("CPU:0"):
            return self._hvd.allreduce(tf.constant(array), op=self._hvd.Sum, name=f"tfdist.sum.{array.dtype}").numpy()

    def broadcast_array(self, array: np.ndarray, root: int = 0) -> np.ndarray:
        if self._own is not None:
            return self._own.broadcast_array(array, root)
        with tf.device("CPU:0"):
            return self._hvd.broadcast(tf.constant(array), root, name=f"tfdist.broadcast.{array.dtype}.{array.shape}").numpy()

    def late_ranks(self) -> list[int]:
        return self._own.late_ranks() if self._own is not None else []


def create_controls(hvd: Any) -> tuple[HorovodControlPlane, HorovodControlPlane]:
    """That by which ranks agree, and that by which tensors go.

    They are two, since a rank that leaves says so while the others may wait for its part of a sum.
    """

    @functools.cache
    def controls() -> tuple[TcpControlPlane | None, TcpControlPlane | None]:
        """Both at once, for all ranks to open them in the same order."""
        mesh = _connect(hvd, hvd.rank(), hvd.size())
        return (None, None) if mesh is None else (TcpControlPlane(TcpTransport(mesh)), TcpControlPlane(TcpTransport(mesh)))

    return HorovodControlPlane(hvd, lambda: controls()[0]), HorovodControlPlane(hvd, lambda: controls()[1])


@functools.cache
def _connect(hvd: Any, rank: int, size: int) -> Mesh | None:
    """Connects the ranks, once a process; None if there are no others, or not all of them can be called."""
    if size == 1:
        return None
    addresses, mesh, reason = find_addresses(hvd.allgather_object, _own_host()), None, ""
    try:
        mesh = Mesh(rank, addresses, _START_S)
    except OSError as error:
        reason = str(error)
    reasons = hvd.allgather_object(reason)
    if not any(reasons):
        return mesh
    if mesh is not None:
        mesh.close()
    if rank == 0:
        _log.warning("Steps wait for Horovod's slower messages, since ranks cannot call each other: %s", max(reasons))
    return None


def _own_host() -> str:
    """This host's address on the network that Horovod was told to take, if any."""
    import psutil  # Horovod brings it, and this module is imported without Horovod too

    found = psutil.net_if_addrs().get(os.environ.get("HOROVOD_GLOO_IFACE", "").split(",")[0], [])
    return next((each.address for each in found if each.family.name == "AF_INET"), "")
