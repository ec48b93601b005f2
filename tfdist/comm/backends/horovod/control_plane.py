"""The control plane of processes started by Horovod."""

import functools
import logging
import math
import os
from collections.abc import Callable
from types import ModuleType
from typing import cast

import numpy as np
import psutil
import tensorflow as tf

from tfdist.comm.backends import limits
from tfdist.comm.backends.control_plane import Buffers, ControlPlane
from tfdist.comm.backends.interrupt import Interrupt
from tfdist.comm.backends.mailbox import Mailbox
from tfdist.comm.backends.tcp.control_plane import TcpControlPlane
from tfdist.comm.backends.tcp.mesh import SocketMesh
from tfdist.comm.backends.tcp.ports import find_addresses, generate_key
from tfdist.comm.backends.tcp.transport import TcpTransport

_log = logging.getLogger(__name__)

_START_S = 20.0


class HorovodControlPlane(ControlPlane):
    """A control plane over TCP that falls back to Horovod.

    TCP is preferred because Horovod's polling cycle would delay each step's barrier.

    Args:
        hvd: The initialized module `horovod.tensorflow`.
        connect: Opens the TCP control plane, or returns None if TCP fails. Called lazily: it
            initializes TensorFlow, which fixes the visible GPUs.
    """

    def __init__(self, hvd: ModuleType, connect: Callable[[], TcpControlPlane | None]) -> None:
        self._hvd = hvd
        self._connect = connect
        self.rank = hvd.rank()
        self.size = hvd.size()

    @functools.cached_property
    def _tcp(self) -> TcpControlPlane | None:
        return self._connect()

    def all_gather_array(self, array: np.ndarray) -> np.ndarray:
        if self._tcp is not None:
            return self._tcp.all_gather_array(array)
        lengths = self._all_gather(np.array([len(array)], np.int64), "tfdist.gather.lengths")
        shape = (int(lengths.sum()), *array.shape[1:])
        if math.prod(shape) * array.itemsize <= limits.MAX_BYTES:
            return self._all_gather(array, f"tfdist.gather.{array.dtype}")

        gathered = np.empty(shape, array.dtype)
        for root, block in enumerate(np.split(gathered, np.cumsum(lengths)[:-1])):
            if root == self.rank:
                block[:] = array
            block[:] = self.broadcast_array(block, root)
        return gathered

    def _all_gather(self, array: np.ndarray, name: str) -> np.ndarray:
        with tf.device("CPU:0"):
            return self._hvd.allgather(tf.constant(array), name=name).numpy()

    def all_reduce_array(self, array: np.ndarray) -> np.ndarray:
        if self._tcp is not None:
            return self._tcp.all_reduce_array(array)
        name = f"tfdist.sum.{array.dtype}"
        return _in_parts(lambda part: self._hvd.allreduce(part, op=self._hvd.Sum, name=name), array)

    def broadcast_array(self, array: np.ndarray, root: int = 0) -> np.ndarray:
        if self._tcp is not None:
            return self._tcp.broadcast_array(array, root)
        name = f"tfdist.broadcast.{array.dtype}.{array.shape}"
        return _in_parts(lambda part: self._hvd.broadcast(part, root, name=name), array)

    def send_to_chief(self, array: np.ndarray, source: int) -> np.ndarray:
        if self._tcp is not None:
            return self._tcp.send_to_chief(array, source)
        return super().send_to_chief(array, source)

    def gather_to_chief(self, array: np.ndarray) -> np.ndarray:
        if self._tcp is not None:
            return self._tcp.gather_to_chief(array)
        return super().gather_to_chief(array)

    def _deliver(self, routes: np.ndarray, outgoing: Buffers, incoming: Buffers) -> None:
        if self._tcp is not None:
            self._tcp._deliver(routes, outgoing, incoming)
        else:
            super()._deliver(routes, outgoing, incoming)

    def open_mailbox(self) -> Mailbox | None:
        return self._tcp.open_mailbox() if self._tcp is not None else None

    @property
    def has_transport(self) -> bool:
        return self._tcp is not None

    def open_transport(self, interrupt: Interrupt) -> TcpTransport:
        return cast(TcpControlPlane, self._tcp).open_transport(interrupt)

    def late_ranks(self) -> list[int]:
        return self._tcp.late_ranks() if self._tcp is not None else []


def _in_parts(collective: Callable[[tf.Tensor], tf.Tensor], array: np.ndarray) -> np.ndarray:
    """Runs an elementwise collective on the CPU, in parts if the array is too long for Horovod."""
    with tf.device("CPU:0"):
        results = [collective(tf.constant(part)).numpy() for part in limits.split_array(array)]
    return np.concatenate(results).reshape(array.shape)


def create_control_planes(hvd: ModuleType) -> tuple[HorovodControlPlane, HorovodControlPlane]:
    """Creates one control plane for barriers and one for tensors.

    They are separate because a rank may announce its exit while others wait in an all-reduce.
    """
    interrupt = Interrupt()

    @functools.cache
    def control_planes() -> tuple[TcpControlPlane | None, TcpControlPlane | None]:
        """Opens both control planes at once, so that all ranks use the same order."""
        mesh = _connect(hvd, hvd.rank(), hvd.size())
        if mesh is None:
            return None, None
        for_barriers = TcpControlPlane(TcpTransport(mesh))
        for_tensors = TcpControlPlane(TcpTransport(mesh, interrupt=interrupt))
        return for_barriers, for_tensors

    control = HorovodControlPlane(hvd, lambda: control_planes()[0])
    control.tensor_interrupt = interrupt
    return control, HorovodControlPlane(hvd, lambda: control_planes()[1])


@functools.cache
def _connect(hvd: ModuleType, rank: int, size: int) -> SocketMesh | None:
    """Connects all ranks over TCP, once per process, and returns the mesh.

    Returns None if there is only one rank, or if some ranks cannot reach each other.
    """
    if size == 1:
        return None
    # Horovod's all-gather of objects would unpickle what it receives.
    allgather = HorovodControlPlane(hvd, lambda: None).all_gather_strings
    addresses = find_addresses(allgather, _own_host())
    key = generate_key(allgather)
    mesh = None
    reason = ""
    try:
        mesh = SocketMesh(rank, addresses, _START_S, key)
    except OSError as error:
        reason = str(error)
    reasons = allgather(reason)
    if not any(reasons):
        return mesh
    if mesh is not None:
        mesh.close()
    if rank == 0:
        _log.warning(
            "Barriers use Horovod's slower messages, since ranks cannot connect to each other: %s",
            max(reasons),
        )
    return None


def _own_host() -> str:
    """Returns this host's address on the interface that Horovod was told to use, else ""."""
    interface = os.environ.get("HOROVOD_GLOO_IFACE", "").split(",")[0]
    for entry in psutil.net_if_addrs().get(interface, []):
        if entry.family.name == "AF_INET":
            return entry.address
    return ""
