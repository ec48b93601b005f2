import pytest

from tests.support.harness import Layout, on_ranks
from tfdist.cli.sources.costs import measure_exchange
from tfdist.comm.backends.communicator import create_communicator


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_all_ranks_measure_the_same_exchange_time():
    found_s = measure_exchange(0.005)
    assert 0 <= found_s < 1
    assert (
        create_communicator().control.broadcast_bytes(str(found_s).encode())
        == str(found_s).encode()
    )
