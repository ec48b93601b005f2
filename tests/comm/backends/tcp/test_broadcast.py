import numpy as np
import pytest

from tests.support.comm.backends.tcp.mesh import addresses, run_ranks
from tfdist.comm.backends.tcp.control_plane import TcpControlPlane
from tfdist.comm.backends.tcp.transport import TcpTransport


@pytest.mark.slow
def test_no_rank_sends_a_broadcast_more_than_twice():
    values = np.arange(300_001.0)

    def broadcast(mesh):
        transport = TcpTransport(mesh)
        sent = []
        send = transport.send
        control = TcpControlPlane(transport)
        transport.send = lambda view, to: sent.append(view.nbytes) or send(view, to)
        assert control.broadcast_bytes(b"", root=4) == b""
        sent.clear()
        np.testing.assert_array_equal(
            control.broadcast_array(values + mesh.rank, root=4), values + 4
        )
        return sum(sent) / values.nbytes

    assert run_ranks(addresses(6), broadcast) == [1, 0, 0, 0, 2, 2]
