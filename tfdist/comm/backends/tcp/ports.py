"""Port selection and the exchange of addresses and of the job's key."""

import random
import secrets
import socket
from collections.abc import Callable

from tfdist.cluster.slurm import PORTS


def free_ports(count: int) -> list[int]:
    """Ports that are free on this machine, chosen at random so that they are likely free on others
    too.
    """
    found: list[int] = []
    for port in random.SystemRandom().sample(PORTS, len(PORTS)):
        if len(found) == count:
            break
        try:
            socket.create_server(("", port)).close()
        except OSError:
            continue
        found.append(port)
    return found


def find_addresses(allgather: Callable[[str], list[str]], own_host: str = "") -> tuple[str, ...]:
    """Agrees on each rank's host:port through another library's `allgather`; `own_host` overrides
    this host's name.
    """
    names = allgather(socket.gethostname())
    ports = [
        each.split()
        for each in allgather(" ".join(map(str, free_ports(names.count(socket.gethostname())))))
    ]
    # The first rank of a host chooses for all that are there, or two might choose the same.
    chosen = [ports[names.index(name)][names[:rank].count(name)] for rank, name in enumerate(names)]
    hosts = (
        allgather(own_host or socket.gethostname())
        if len(set(names)) > 1
        else ["127.0.0.1"] * len(names)
    )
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
