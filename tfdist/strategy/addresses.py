"""Finds, by trying them, the addresses at which this rank reaches other ranks' TensorFlow servers.

A host name may not resolve elsewhere, or may resolve to loopback, and TensorFlow would retry such
an address forever. So each rank first answers on the server's port with a random token, which tells
it apart from whatever else listens at an address. Only the first rank of each host tries addresses,
and it contacts only the first rank of each host, since the ranks of a host share their routes.
"""

import contextlib
import ipaddress
import json
import os
import secrets
import socket
import threading
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import numpy as np
import psutil

from tfdist.cluster.launch import COLLECTIVE_PORT, collective_ports
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.backends.tcp.ports import free_ports
from tfdist.errors import CommunicationError

_MPI_INTERFACES = "OMPI_MCA_btl_tcp_if_include"  # how mpirun passes on `tfdist run --interface`
LOOPBACK = "127.0.0.1"
_CONNECT_S = 5.0
_POLL_S = 0.05
_MAX_THREADS = 32
_MAX_REPORTED = 4


class _Endpoint(NamedTuple):
    rank: int
    hosts: list[str]  # names and addresses, the preferred first
    port: int
    token: str


def reachable_addresses(control: ControlPlane, hosts: Sequence[str]) -> list[str]:
    """Returns a numeric host:port for each rank, as seen from this one.

    This is a collective: every rank must call it, with the name of each rank's host.

    Raises:
        CommunicationError: On all ranks, if one cannot use its port, or a host cannot be reached.
    """
    own_host = hosts[control.rank]
    own = _Endpoint(
        control.rank,
        candidate_hosts(own_host, os.environ),
        _choose_port(control, hosts),
        secrets.token_hex(8),
    )
    failure = ""
    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(_answering(own))
        except OSError as error:
            failure = f"rank {own.rank} cannot listen on {own_host}:{own.port} ({error.strerror})"
        _raise_on_all_ranks(control, failure)

        texts = control.all_gather_strings(json.dumps(own))
        endpoints = [_Endpoint(*json.loads(text)) for text in texts]
        probers = _probers(hosts, endpoints)
        targets = [endpoints[rank] for rank in dict.fromkeys(probers)]
        found: list[str] = []
        if probers[own.rank] == own.rank:
            try:
                found = _probe_all(targets, hosts, own_host)
            except OSError as error:
                failure = f"rank {own.rank} cannot reach {error}"
        _raise_on_all_ranks(control, failure)

    neighbors = [rank for rank, prober in enumerate(probers) if prober == own.rank != rank]
    received = control.all_to_all(dict.fromkeys(neighbors, json.dumps(found).encode()))
    found = found or json.loads(received[probers[own.rank]])
    by_prober = {
        target.rank: f"[{address}]" if ":" in address else address
        for target, address in zip(targets, found, strict=True)
    }
    return [f"{by_prober[probers[endpoint.rank]]}:{endpoint.port}" for endpoint in endpoints]


def _probers(hosts: Sequence[str], endpoints: Sequence[_Endpoint]) -> list[int]:
    """Returns, for each rank, the first rank of its host.

    Containers may share a name but not a network, so the addresses must be equal too.
    """
    first: dict[tuple[str, ...], int] = {}
    return [
        first.setdefault((host, *endpoint.hosts), endpoint.rank)
        for host, endpoint in zip(hosts, endpoints, strict=True)
    ]


def candidate_hosts(name: str, environ: Mapping[str, str]) -> list[str]:
    """Returns this host's addresses on the interfaces or subnets that the user has chosen.

    The default is the host's name, followed by all its addresses except loopback.
    """
    addresses = _interface_addresses()
    chosen = []
    for wanted in environ.get(_MPI_INTERFACES, "").split(","):
        chosen += [
            address
            for interface, address in addresses.items()
            if interface == wanted or _is_in_subnet(address, wanted)
        ]
    if chosen:
        return chosen
    external = [address for address in addresses.values() if address != LOOPBACK]
    return [name.strip("[]"), *external]


def _is_in_subnet(address: str, subnet: str) -> bool:
    try:
        return ipaddress.ip_address(address) in ipaddress.ip_network(subnet, strict=False)
    except ValueError:
        return False


def _interface_addresses() -> dict[str, str]:
    """Returns the first IPv4 address of each interface that has one."""
    return {
        name: entry.address
        for name, entries in psutil.net_if_addrs().items()
        for entry in reversed(entries)
        if entry.family == socket.AF_INET
    }


def _choose_port(control: ControlPlane, hosts: Sequence[str]) -> int:
    """Returns this rank's port; a host's first rank chooses them all, so that none collide.

    This is a collective: every rank must call it.
    """
    count = max(map(hosts.count, set(hosts)))
    proposed = collective_ports(os.environ, count) or free_ports(count)
    ports = control.all_gather_array(np.array([proposed]))

    host = hosts[control.rank]
    first_rank = hosts.index(host)
    local_rank = hosts[: control.rank].count(host)
    return int(ports[first_rank][local_rank])


@contextlib.contextmanager
def _answering(endpoint: _Endpoint) -> Iterator[None]:
    """Sends the token to whoever connects, on all interfaces, like TensorFlow's later server."""
    has_ipv6 = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
    stopped = threading.Event()

    def answer(server: socket.socket) -> None:
        while not stopped.is_set():
            with contextlib.suppress(OSError), server.accept()[0] as connection:
                connection.sendall(endpoint.token.encode())

    with socket.create_server(
        ("", endpoint.port), family=family, dualstack_ipv6=has_ipv6, backlog=socket.SOMAXCONN
    ) as server:
        server.settimeout(_POLL_S)
        thread = threading.Thread(target=answer, args=(server,), daemon=True, name="tfdist-answer")
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            with contextlib.suppress(OSError):
                server.shutdown(socket.SHUT_RDWR)  # on Linux, this ends the wait for a client
            thread.join()


def _probe_all(targets: Sequence[_Endpoint], hosts: Sequence[str], own_host: str) -> list[str]:
    """Returns the IP address of each target, preferring loopback on this host."""

    def probe(target: _Endpoint) -> str:
        is_local = hosts[target.rank] == own_host
        return _probe(target, [LOOPBACK, *target.hosts] if is_local else target.hosts)

    with ThreadPoolExecutor(_MAX_THREADS, "tfdist-probe") as threads:
        return list(threads.map(probe, targets))


def _probe(endpoint: _Endpoint, hosts: Sequence[str]) -> str:
    """Returns the IP address of the first of these hosts at which the rank answers."""
    attempts = []
    for host in dict.fromkeys(hosts):
        try:
            with (
                socket.create_connection((host, endpoint.port), _CONNECT_S) as connection,
                connection.makefile("rb") as reply,
            ):
                address: str = connection.getpeername()[0]
                if reply.read(len(endpoint.token)) != endpoint.token.encode():
                    reason = "another process answers"
                elif ":" in address and ipaddress.ip_address(address).is_link_local:
                    reason = "a link-local address"  # useless without its interface
                else:
                    return address
        except (OSError, UnicodeError) as error:
            reason = str(error)
        attempts.append(f"{host}:{endpoint.port} ({reason})")
    raise ConnectionError(f"rank {endpoint.rank} at {' or '.join(attempts)}")


def _raise_on_all_ranks(control: ControlPlane, failure: str) -> None:
    failures = list(filter(None, control.all_gather_strings(failure)))
    if failures:
        raise CommunicationError(
            "TensorFlow's collectives need a connection between every two ranks. Choose a common "
            f"network with `tfdist run --interface` or `-H`, or set {COLLECTIVE_PORT} to the "
            "first of some free ports that firewalls allow.",
            failures=failures[:_MAX_REPORTED],
        )
