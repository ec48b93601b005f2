"""The membership protocol, with threads as ranks that leave and join."""

import socket
import threading
import time

import numpy as np
import pytest

from tests.support.comm.backends.tcp.elastic_mesh import exchange, run
from tfdist.cluster.launch import Launch, LEFT_OUT, MIN_RANKS, TOO_FEW
from tfdist.comm.backends.tcp.backend import connect_members
from tfdist.comm.backends.tcp.ports import free_ports
from tfdist.comm.backends.tcp.quorum import check_quorum, EvictedError
from tfdist.comm.backends.tcp.transport import TcpTransport


@pytest.mark.slow
def test_the_remaining_ranks_continue():
    dies_at = {3: 2, 0: 4, 1: 4}

    def work(backend, mesh):
        step = 0
        groups = []
        while step < 8:
            if dies_at.get(mesh.rank) == step:
                return None
            try:
                ranks = backend.control.all_gather_array(np.ones(1, np.int64))
                assert backend._all_reduce(np.ones(1000))[-1] == len(ranks)
                step += 1
            except ConnectionError as error:
                if not backend.members.is_rank_failure(error):
                    raise
                states = backend.members.reconfigure(step)
                # Some may have finished a step that others have not.
                step = max(number for _, number in states)
                groups.append([rank for rank, _ in states])
        return len(ranks), groups[-1]

    assert run(5, work) == [None, None, (2, [2, 4]), None, (2, [2, 4])]


@pytest.mark.slow
def test_a_clean_exit_does_not_interrupt_other_ranks():
    connected = threading.Barrier(3, timeout=30)

    def work(backend, mesh):
        transport = TcpTransport(mesh)
        received = np.zeros(1)
        connected.wait()
        if mesh.rank == 1:
            transport.wait_all([transport.receive(received, 2)])
        if mesh.rank == 2:
            while 0 in mesh._watched:
                mesh.check_peers()
            time.sleep(0.2)  # rank 1 has checked its peers too
            transport.wait_all([transport.send(np.ones(1), 1)])
        return received.tolist()

    assert run(3, work) == [[0], [1], [0]]


@pytest.mark.parametrize("wants", ["a sum", "a connection"])
def test_a_rank_that_has_left_counts_as_lost_once_it_is_awaited(wants):
    connected = threading.Barrier(3, timeout=30)

    def work(backend, mesh):
        connected.wait()
        if mesh.rank == 2:  # the last one calls the others; another one might answer them still
            return "ended"
        if wants == "a connection":
            with pytest.raises(ConnectionError):
                mesh.open(range(3), 10.0)
            backend.members.reconfigure("here")
        return exchange(backend)[:2]

    assert run(3, work) == [(2, 2.0), (2, 2.0), "ended"]


def test_joining_workers_ask_and_are_admitted():
    def work(backend, mesh):
        if backend.is_joining:
            assert mesh.ask("name") == "the others"
            return [rank for rank, _ in backend.members.enter()], exchange(backend)[:2]
        ready = 0
        while ready < 2:
            mesh.join_requests.answer({"name": "the others"})
            ready = backend.control.all_gather_array(
                np.array([len(mesh.join_requests.ready)])
            ).sum()
        states = backend.members.reconfigure(7, admits=True)
        assert states == [(0, 7), (1, 7), (2, None), (3, None)]
        return [rank for rank, _ in states], exchange(backend)[:2]

    assert run(2, work, joining=(2, 3)) == [([0, 1, 2, 3], (4, 4.0))] * 4


@pytest.mark.slow
@pytest.mark.parametrize("busy", [0, 2])
def test_a_rank_that_sends_heartbeats_is_awaited(busy):
    def work(backend, mesh):
        exchange(backend)
        mesh.drop_slow_s = 0.8
        for _ in range(40 * (mesh.rank == busy)):
            mesh.send_heartbeat()
            time.sleep(0.1)
        return exchange(backend)[0]

    assert run(3, work) == [3] * 3


@pytest.mark.slow
def test_a_straggler_is_evicted():
    continued = threading.Barrier(3, timeout=30)

    def work(backend, mesh):
        assert exchange(backend)[0] == 3
        mesh.drop_slow_s = 1.5
        if mesh.rank == 1:
            continued.wait()
            with pytest.raises(SystemExit) as end:
                exchange(backend)
            return end.value.code == LEFT_OUT
        actual = exchange(backend)
        continued.wait()
        return actual

    # The leader times out, asks all ranks to report, and waits as long again.
    assert run(3, work) == [(2, 2.0, [[0, 2]]), True, (2, 2.0, [[0, 2]])]


@pytest.mark.slow
@pytest.mark.parametrize(("late", "where"), [(0, "sums"), (2, "sums"), (0, "agrees")])
def test_an_evicted_rank_does_not_continue_alone_after_the_others_have_exited(late, where):
    meshes = {}
    connected = threading.Barrier(3, timeout=30)

    def stand_still():
        while any(
            mesh._listener._server.fileno() >= 0 for rank, mesh in meshes.items() if rank != late
        ):
            time.sleep(0.05)

    def work(backend, mesh):
        meshes[mesh.rank] = mesh
        assert exchange(backend)[0] == 3
        connected.wait()
        mesh.drop_slow_s = 1.5
        if mesh.rank != late:
            return exchange(backend)[0]
        read = mesh._read
        mesh._read = lambda rank: stand_still() or read(rank)
        with pytest.raises(SystemExit) as end:
            backend.members.reconfigure("here") if where == "agrees" else stand_still() or exchange(
                backend
            )
        return end.value.code

    assert run(3, work) == [LEFT_OUT if rank == late else 2 for rank in range(3)]


def test_the_smaller_side_of_a_partition_has_no_quorum():
    check_quorum([0, 3], [])
    check_quorum([0, 3], [1, 2])  # of equal parts, that with the lowest rank
    for reachable in ([0], [3, 4]):
        with pytest.raises(EvictedError, match="cannot reach rank 1, 2"):
            check_quorum(reachable, [1, 2])


def test_one_of_two_sides_continues_after_connection_resets():
    """As after a cable was pulled for some seconds: both parts live, and can call each other
    again.
    """
    everyone = threading.Barrier(4, timeout=30)

    def work(backend, mesh):
        assert exchange(backend)[0] == 4
        everyone.wait()
        for rank in {0, 1, 2, 3} - ({0, 1} if mesh.rank < 2 else {2, 3}):
            mesh._watched[rank].shutdown(socket.SHUT_RDWR)
        everyone.wait()
        try:
            return exchange(backend)[0]
        except SystemExit as end:
            return end.code
        finally:
            everyone.wait()  # it lives

    assert run(4, work) == [2, 2, LEFT_OUT, LEFT_OUT]


def test_a_start_timeout_exits_so_that_the_launcher_may_restart_the_job(monkeypatch):
    addresses = tuple(f"127.0.0.1:{port}" for port in free_ports(2))
    monkeypatch.setenv("TFDIST_START_TIMEOUT_S", "0.3")
    with pytest.raises(TimeoutError, match="rank 1"):
        connect_members(Launch("TF_CONFIG", 0, 2, "tcp", (), addresses=addresses))
    monkeypatch.setenv(MIN_RANKS, "1")
    with pytest.raises(SystemExit) as ended:
        connect_members(Launch("TF_CONFIG", 0, 2, "tcp", (), addresses=addresses))
    assert ended.value.code == TOO_FEW
