"""Tensors by TCP: plans of ours on connections of ours."""

import functools
import logging
import math
import os
from collections.abc import Sequence
from typing import Any

from tfdist.cluster.launch import JOINING, Launch, MIN_RANKS, PATIENCE, SILENCE, TOO_FEW
from tfdist.comm.backends.membership import Membership
from tfdist.comm.backends.p2p.backend import HostBackend
from tfdist.comm.backends.tcp.control_plane import TcpControlPlane
from tfdist.comm.backends.tcp.elastic_mesh import ElasticMesh
from tfdist.comm.backends.tcp.mesh import Mesh
from tfdist.comm.backends.tcp.transport import TcpTransport

_log = logging.getLogger(__name__)


def connect(launch: Launch | None) -> tuple[TcpControlPlane, HostBackend]:
    """Both parts of the communicator, for processes that know each other's addresses, which `launch` has.

    Raises:
        ValueError: If there are none.
        OSError: If this process's port is taken, or another process does not start in time.
    """
    mesh = _mesh(launch)
    backend = _create_engine(mesh)
    backend.hosts = tuple(address.rpartition(":")[0] for address in launch.addresses) if launch else ()
    # What ranks agree by is not what tensors go by: a rank that leaves says so while the others may wait for its part of a sum.
    return TcpControlPlane(TcpTransport(mesh)), backend


def connect_elastic(launch: Launch | None) -> tuple[TcpControlPlane, HostBackend]:
    """The same for ranks that go on when some of them have ended. Values on GPUs go by way of the host."""
    backend = create_elastic_engine(connect_members(launch))
    return backend.control, backend


def create_elastic_engine(mesh: ElasticMesh) -> HostBackend:
    """An engine for ranks that may become fewer, and more; a guest reaches nobody yet."""
    backend = _create_engine(mesh, [mesh.rank] if mesh.is_joining else None)
    backend.members = Membership(mesh, backend.reach)
    return backend


def _create_engine(mesh: Mesh, ranks: Sequence[int] | None = None) -> HostBackend:
    """Each of the two has connections of its own, since they are used by different threads."""
    return HostBackend("tcp", TcpControlPlane(TcpTransport(mesh, ranks)), TcpTransport(mesh, ranks))


def connect_members(launch: Launch | None) -> ElasticMesh:
    """What ranks agree by that may become fewer, and more.

    Raises:
        SystemExit: If one of them does not start: a launcher of ours may start all again.
    """
    try:
        mesh: ElasticMesh = _mesh(launch, is_elastic=True)
    except TimeoutError as error:
        if not os.environ.get(MIN_RANKS):
            raise
        _log.error("%s", error)
        raise SystemExit(TOO_FEW) from error
    mesh.patience_s = _seconds(PATIENCE, math.inf)
    return mesh


@functools.cache
def _mesh(launch: Launch | None, *, is_elastic: bool = False) -> Any:
    """One a process, whatever the number of strategies: it has the process's port."""
    if launch is None or not launch.addresses:
        raise ValueError("it finds the others by the variable TF_CONFIG, which `tfdist run --launcher tensorflow` sets")
    given = launch.rank, launch.addresses, _seconds("TFDIST_START_TIMEOUT_S", 30.0)  # as horovodrun's
    if not is_elastic:
        return Mesh(*given)
    return ElasticMesh(*given, is_joining=bool(os.environ.get(JOINING)), silence_s=_seconds(SILENCE, 15.0))


def _seconds(variable: str, usual_s: float) -> float:
    text = os.environ.get(variable) or str(usual_s)
    try:
        return float(text)
    except ValueError as error:
        raise ValueError(f"{variable} must be a number of seconds. Received: {variable}={text!r}.") from error
