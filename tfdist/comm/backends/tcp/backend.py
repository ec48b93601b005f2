"""Tensor collectives by our own plans over the TCP mesh."""

from __future__ import annotations

import functools
import logging
import math
import os
from collections.abc import Sequence
from typing import cast, TYPE_CHECKING

from tfdist.cluster.authentication import find_key, wrong_key_error
from tfdist.cluster.launch import (
    DROP_SLOW,
    JOINING,
    Launch,
    MIN_RANKS,
    SILENCE,
    start_timeout_s,
    TOO_FEW,
)
from tfdist.cluster.variables import is_loopback
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.backends.interrupt import Interrupt
from tfdist.comm.backends.p2p.backend import HostBackend
from tfdist.comm.backends.tcp.control_plane import TcpControlPlane
from tfdist.comm.backends.tcp.handshake import WrongKeyError
from tfdist.comm.backends.tcp.hosts import is_this_machine
from tfdist.comm.backends.tcp.mesh import SocketMesh
from tfdist.comm.backends.tcp.ports import split_address
from tfdist.comm.backends.tcp.rendezvous import find_peers, warn_if_slow
from tfdist.comm.backends.tcp.transport import TcpTransport
from tfdist.errors import InvalidArgumentError, LaunchError

if TYPE_CHECKING:
    from tfdist.comm.backends.tcp.elastic_mesh import ElasticMesh

_log = logging.getLogger(__name__)


def connect(launch: Launch | None) -> tuple[TcpControlPlane, HostBackend]:
    """Creates the control plane and the backend from the addresses or the master in `launch`.

    Raises:
        OSError: If this process's port is taken, or another process does not start in time.
        LaunchError: If the processes cannot authenticate each other.
    """
    mesh = _mesh(launch)
    interrupt = Interrupt()
    backend = _create_backend(mesh, interrupt=interrupt)
    backend.hosts = tuple(mesh.host_of(rank) for rank in range(mesh.size))
    # Barriers use their own connections: a rank may announce its exit while the others wait for it
    # in an all-reduce.
    control = TcpControlPlane(TcpTransport(mesh))
    control.tensor_interrupt = interrupt
    return control, backend


def connect_elastic(launch: Launch | None) -> tuple[ControlPlane, HostBackend]:
    """Connects an elastic job; GPU tensors pass through the host."""
    backend = create_elastic_backend(connect_members(launch))
    return backend.control, backend


def create_elastic_backend(mesh: ElasticMesh) -> HostBackend:
    """Creates the backend of an elastic job; that of a joining worker has no peers yet."""
    from tfdist.comm.backends.membership import Membership

    backend = _create_backend(mesh, [mesh.rank] if mesh.is_joining else None)
    backend.members = Membership(mesh, backend.reconnect)
    return backend


def _create_backend(
    mesh: SocketMesh, ranks: Sequence[int] | None = None, interrupt: Interrupt | None = None
) -> HostBackend:
    """Creates a backend whose control plane and transport have separate connections.

    They cannot share connections because different threads use them.
    """
    return HostBackend(
        "tcp",
        TcpControlPlane(TcpTransport(mesh, ranks, interrupt)),
        TcpTransport(mesh, ranks, interrupt),
    )


def connect_members(launch: Launch | None, key: str = "") -> ElasticMesh:
    """Connects the mesh of an elastic job.

    If another rank does not start in time under tfdist's launcher, this process exits so that the
    launcher can restart the job. Under other launchers, it raises `TimeoutError`.
    """
    try:
        mesh = cast("ElasticMesh", _mesh(launch, key, is_elastic=True))
    except TimeoutError as error:
        if not os.environ.get(MIN_RANKS):
            raise
        _log.error("%s", error)
        raise SystemExit(TOO_FEW) from error
    mesh.drop_slow_s = _seconds(DROP_SLOW, math.inf)
    return mesh


@functools.cache
def _mesh(launch: Launch | None, key: str = "", *, is_elastic: bool = False) -> SocketMesh:
    """Returns the process's mesh, which all strategies share because it holds the port."""
    if launch is None or not (launch.addresses or launch.master):
        raise InvalidArgumentError(
            "Ranks find each other by TF_CONFIG, which `tfdist run --launcher tensorflow` sets."
        )
    timeout_s = start_timeout_s(os.environ, launch.size)
    addresses = launch.addresses
    if not addresses:
        addresses, _, key = find_peers(launch, 1, timeout_s)
        if len(addresses) != launch.size:
            raise LaunchError(
                "Other nodes use `tfdist run`, so this one must too.", ranks=len(addresses)
            )
        timeout_s = start_timeout_s(os.environ, launch.size, all_started=True)
    elif not key:
        key = find_key(launch, os.environ)
    # Our launchers may add workers on other hosts to an elastic job, and choose the addresses.
    if not os.environ.get(MIN_RANKS):
        addresses = _prefer_loopback(addresses)

    try:
        with warn_if_slow(launch, timeout_s):
            if not is_elastic:
                return SocketMesh(launch.rank, addresses, timeout_s, key)
            from tfdist.comm.backends.tcp.elastic_mesh import ElasticMesh

            return ElasticMesh(
                launch.rank,
                addresses,
                timeout_s,
                key,
                is_joining=bool(os.environ.get(JOINING)),
                silence_s=_seconds(SILENCE, 15.0),
            )
    except WrongKeyError as error:
        raise wrong_key_error(launch, os.environ, str(error)) from None


def _prefer_loopback(addresses: tuple[str, ...]) -> tuple[str, ...]:
    """Replaces the host in all addresses by loopback, if it is this machine."""
    hosts, ports = zip(*map(split_address, addresses), strict=True)
    if is_loopback(hosts[0]) or not is_this_machine(hosts):
        return addresses
    return tuple(f"127.0.0.1:{port}" for port in ports)


def _seconds(variable: str, default_s: float) -> float:
    text = os.environ.get(variable) or str(default_s)
    try:
        return float(text)
    except ValueError as error:
        raise InvalidArgumentError(
            f"{variable} must be a number of seconds.", **{variable: text}
        ) from error
