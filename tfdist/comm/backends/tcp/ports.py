"""Port selection and the exchange of addresses and of the job's key."""

import secrets
import socket
from collections.abc import Callable

from tfdist.cluster.slurm import PORTS


def free_ports(count: int) -> list[int]:
    """Returns free ports, chosen at random so that they are likely free on other hosts too."""
    ports: list[int] = []
    tried: set[int] = set()
    while len(ports) < count and len(tried) < len(PORTS):
        port = secrets.choice(PORTS)
        if port in tried:
            continue
        tried.add(port)
        try:
            with socket.socket() as probe:  # it never listens, so nobody can connect
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(("", port))
        except OSError:
            continue
        ports.append(port)
    return ports


def find_addresses(allgather: Callable[[str], list[str]], own_host: str = "") -> tuple[str, ...]:
    """Agrees on each rank's host:port through another library's `allgather`.

    This is a collective: every rank must call it. `own_host` overrides this host's name.
    """
    names = allgather(socket.gethostname())
    own_ports = free_ports(names.count(socket.gethostname()))
    ports = [text.split() for text in allgather(" ".join(map(str, own_ports)))]
    # The first rank of a host chooses for all that are there, or two might choose the same.
    chosen = [ports[names.index(name)][names[:rank].count(name)] for rank, name in enumerate(names)]
    if len(set(names)) > 1:
        hosts = allgather(own_host or socket.gethostname())
    else:
        hosts = ["127.0.0.1"] * len(names)
    return tuple(f"{host}:{port}" for host, port in zip(hosts, chosen, strict=True))


def generate_key(allgather: Callable[[str], list[str]]) -> str:
    """Agrees on a random key through another library's `allgather`."""
    return allgather(secrets.token_hex(16))[0]


def split_address(address: str) -> tuple[str, int]:
    """Splits an address into host and port.

    Example:
        >>> split_address("[::1]:2222")
        ('::1', 2222)
    """
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)
