"""Records the bytes that a rank sends to other hosts."""

import contextlib
from unittest import mock

from tfdist.comm.backends.tcp.transport import TcpTransport


@contextlib.contextmanager
def bytes_between_hosts(hosts):
    """The sizes of what this rank sends to other hosts by TCP."""
    sizes = []
    send = TcpTransport.send

    def counted(self, view, destination):
        sizes.append(
            view.nbytes * (hosts[self._ranks[destination]] != hosts[self._ranks[self.rank]])
        )
        return send(self, view, destination)

    with mock.patch.object(TcpTransport, "send", counted):
        yield sizes
