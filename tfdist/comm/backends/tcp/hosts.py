"""The addresses behind a job's host names: which clients they admit, and whether they are local."""

import socket
import time
from collections.abc import Iterable, Sequence

from tfdist.cluster.variables import is_loopback
from tfdist.comm.backends.tcp.handshake import RefusedError

_LOOKUP_S = 1.0


class HostCheck:
    """Admits clients by their address, in a job without a key.

    A name is looked up only when no known address matches, since Kubernetes publishes a pod's name
    late and gives a restarted pod another address. Each name is looked up at most once in
    `_LOOKUP_S` seconds.
    """

    def __init__(self) -> None:
        self._addresses: dict[str, set[str]] = {}
        self._looked_up_s: dict[str, float] = {}

    def require(self, connection: socket.socket, hosts: Sequence[str]) -> None:
        """Raises `RefusedError` unless a connection comes from one of these hosts."""
        client = _plain(connection.getpeername()[0])
        # A host reaches itself from any of its addresses. A proxy's clients come from loopback too,
        # so that alone proves nothing.
        is_local = is_loopback(client) or client == _plain(connection.getsockname()[0])

        def matches(host: str) -> bool:
            addresses = self._addresses.get(host, set())
            return client in addresses or (is_local and any(map(_is_own, addresses)))

        if any(map(matches, hosts)):
            return
        for host in sorted(hosts, key=self._addresses.__contains__):  # unknown names first
            self._look_up(host)
            if matches(host):
                return
        expected = hosts[0] if len(hosts) == 1 else "a host of this job"
        raise RefusedError(f"its address is not that of {expected}")

    def _look_up(self, host: str) -> None:
        if host in self._looked_up_s and time.monotonic() < self._looked_up_s[host] + _LOOKUP_S:
            return
        if addresses := _resolve(host):
            self._addresses[host] = addresses
        self._looked_up_s[host] = time.monotonic()


def is_this_machine(hosts: Iterable[str]) -> bool:
    """Returns whether all hosts are the same one, which resolves to this machine.

    The address of a NAT gateway, which may stand for several machines, does not count: it belongs
    to none of this machine's interfaces.
    """
    names = set(hosts)
    return len(names) == 1 and any(map(_is_own, _resolve(names.pop())))


def _resolve(host: str) -> set[str]:
    try:
        entries = socket.getaddrinfo(host.strip("[]"), None, type=socket.SOCK_STREAM)
    except OSError:
        return set()
    return {_plain(str(address[0])) for *_, address in entries}


def _is_own(address: str) -> bool:
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
            probe.bind((address, 0))
    except OSError:
        return False
    return True


def _plain(address: str) -> str:
    return address.removeprefix("::ffff:").partition("%")[0]
