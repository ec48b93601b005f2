"""A cable is pulled between hosts that train."""

import subprocess
import sys
import time

import pytest

from tests.support.forked import forked
from tests.support.harness import ROOT
from tests.support.netlab import Lab, why_not

pytestmark = pytest.mark.skipif(why_not() is not None, reason=str(why_not()))

CONNECT = """
import sys
import numpy as np
from tfdist.comm.backends.tcp.elastic_mesh import ElasticMesh
from tfdist.comm.backends.tcp.backend import create_elastic_backend

rank, addresses = int(sys.argv[1]), sys.argv[2].split(",")
backend = create_elastic_backend(ElasticMesh(rank, addresses, 20.0))
print("ready", flush=True)
"""

RANK = """
size = 3
while size == 3:
    try:
        size = len(backend.control.all_gather_array(np.ones(1)))
    except ConnectionError:
        try:
            backend.members.reconfigure("")
        except SystemExit:
            size = 0
print(size, flush=True)
sys.stdin.read()
"""

IDLE_RANK = """
sys.stdin.readline()
print(len(backend.control.all_gather_array(np.ones(1))), flush=True)
sys.stdin.read()
"""


def start_ranks(lab, hosts, source):
    """Starts a rank on each of these hosts, and returns once all are connected."""
    addresses = ",".join(
        f"{lab.address(lab.hosts[host])}:{2100 + rank}" for rank, host in enumerate(hosts)
    )
    command = [sys.executable, "-c", forked(CONNECT + source)]
    ranks = [
        subprocess.Popen(
            lab.command([*command, str(rank), addresses], host),
            cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
        )
        for rank, host in enumerate(hosts)
    ]  # fmt: skip
    assert [rank.stdout.readline() for rank in ranks] == ["ready\n"] * len(hosts)
    return ranks


@pytest.mark.slow
@pytest.mark.system
def test_only_the_majority_of_a_partitioned_network_continues():
    with Lab(2) as lab:
        ranks = start_ranks(lab, [0, 1, 1], RANK)
        lab.cut(0)
        lines = [rank.stdout.readline() for rank in ranks]
        for rank in ranks:
            rank.communicate()
    assert lines == ["0\n", "2\n", "2\n"]


@pytest.mark.slow
@pytest.mark.system
def test_no_rank_is_lost_with_one_keepalive_probe():
    with Lab(2) as lab:
        ranks = start_ranks(lab, [0, 1], IDLE_RANK)
        # An idle connection is probed after 5 s, and given up after 10 s without an answer.
        time.sleep(3.5)
        lab.cut(0)
        time.sleep(2.5)
        lab.reconnect(0)
        time.sleep(6)
        for rank in ranks:
            print(file=rank.stdin, flush=True)
        lines = [rank.stdout.readline() for rank in ranks]
        for rank in ranks:
            rank.communicate()
    assert lines == ["2\n", "2\n"]
