"""Ranks find addresses at which they reach each other, whatever their host names resolve to."""

import contextlib
import json
import socket
import sys
from types import SimpleNamespace

import pytest

from tests.support.comm.backends.tcp.mesh import addresses, run_ranks
from tests.support.harness import launch_environ, skip_unless_installed
from tests.support.netlab import Lab, why_not
from tfdist.cluster.launch import COLLECTIVE_PORT, COLLECTIVES
from tfdist.comm.backends.tcp.control_plane import TcpControlPlane
from tfdist.comm.backends.tcp.transport import TcpTransport
from tfdist.errors import CommunicationError
from tfdist.strategy.addresses import candidate_hosts, reachable_addresses


@pytest.fixture
def interfaces(monkeypatch):
    """This host's interfaces, to be filled in. No name resolves."""
    resolve = socket.getaddrinfo

    def resolve_loopback(host, *args, **kwargs):
        if not host.startswith("127."):
            raise socket.gaierror("unknown name")
        return resolve(host, *args, **kwargs)

    table = {"lo": "127.0.0.1"}
    monkeypatch.setattr(socket, "getaddrinfo", resolve_loopback)
    monkeypatch.setattr("tfdist.strategy.addresses._interface_addresses", lambda: table)
    return table


def outcomes(*hosts):
    def work(mesh):
        try:
            reached = reachable_addresses(TcpControlPlane(TcpTransport(mesh)), hosts)
        except CommunicationError as error:
            return error.received["failures"]
        return [address.split(":")[0] for address in reached]

    return run_ranks(addresses(len(hosts)), work)


@pytest.mark.slow
def test_an_interface_replaces_an_unknown_name(interfaces):
    interfaces["eth0"] = "127.0.0.2"
    local, remote = interfaces.values()
    assert outcomes("a", "a", "b") == [
        [local, local, remote],
        [local, local, remote],
        [remote, remote, local],
    ]


@pytest.mark.parametrize("have_one_name", [False, True])
def test_one_rank_of_a_host_probes_one_of_each_host_among_2048_simulated(
    monkeypatch, have_one_name
):
    names = ["pod" if have_one_name else f"host{rank // 8}" for rank in range(2048)]
    endpoints = [[rank, [f"at{rank // 8}"], 20000 + rank % 8, ""] for rank in range(2048)]
    mail = {}
    probed = []

    def probe(endpoint, hosts):
        probed.append(endpoint.rank)
        return hosts[-1]

    def play(rank):
        def all_to_all(messages):
            mail.update({other: {rank: data} for other, data in messages.items()})
            return mail.pop(rank, {})

        control = SimpleNamespace(
            rank=rank,
            size=2048,
            all_gather_strings=lambda text: list(map(json.dumps, endpoints)) if text else [],
            all_to_all=all_to_all,
        )
        return reachable_addresses(control, names)

    module = "tfdist.strategy.addresses"
    monkeypatch.setattr(f"{module}._probe", probe)
    monkeypatch.setattr(f"{module}._choose_port", lambda control, hosts: 0)
    monkeypatch.setattr(f"{module}._answering", contextlib.nullcontext)
    for rank in range(16, 24):
        assert play(rank) == [f"{hosts[0]}:{port}" for _, hosts, port, _ in endpoints]
    assert sorted(probed) == list(range(0, 2048, 8))
    assert not mail


def test_all_ranks_name_an_unreachable_address(interfaces):
    for (failure,) in outcomes("127.0.0.1", "b"):
        assert "rank 0 cannot reach rank 1 at b:" in failure


def test_all_ranks_name_a_port_in_use(interfaces, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        monkeypatch.setenv(COLLECTIVE_PORT, str(port))
        for failures in outcomes("a", "a"):
            assert f"rank 0 cannot listen on a:{port}" in failures[0]


@pytest.mark.parametrize("chosen", ["ib0", "eth7,ib0", "127.2.0.0/16"])
def test_only_the_chosen_interface_is_offered(interfaces, chosen):
    interfaces.update(eth0="127.1.0.1", ib0="127.2.0.1")
    assert candidate_hosts("a", {"OMPI_MCA_btl_tcp_if_include": chosen}) == ["127.2.0.1"]


# One name is unknown. The other is loopback, where the asking rank itself listens on the same port.
SCRIPT = """
import os, socket
import tensorflow as tf
import tfdist
from mpi4py import MPI

assert os.environ.pop("OMPI_MCA_btl_tcp_if_include") == "eth0"
socket.gethostname = lambda: ("127.0.1.1", "node.invalid")[MPI.COMM_WORLD.rank]
backend = tfdist.distribute().extended.group._executor._backend
print("sum", int(tf.nest.flatten(backend.all_reduce([tf.ones([2])], "sum"))[0][0]))
"""


@pytest.mark.slow
@pytest.mark.system
@pytest.mark.timeout(240)
def test_two_hosts_with_useless_names(tmp_path):
    skip_unless_installed("mpi")
    if reason := why_not():
        pytest.skip(reason)
    with Lab(2) as lab:
        variables = [
            "-x",
            f"{COLLECTIVES}=device",
            "-x",
            f"{COLLECTIVE_PORT}=23456",
            "-x",
            "PYTHONPATH",
        ]
        command = ["mpirun", *lab.mpirun_options(1), *variables, sys.executable, "-c", SCRIPT]
        assert lab.run(command, 180, launch_environ(tmp_path)).count("sum 2") == 2
