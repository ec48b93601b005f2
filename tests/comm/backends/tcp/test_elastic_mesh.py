"""Ranks that are threads; some end, and others come."""

import concurrent.futures
import contextlib
import socket
import threading
import time

import numpy as np
import pytest

from tfdist.cluster.launch import Launch, LEFT_OUT, MIN_RANKS, TOO_FEW
from tfdist.comm.backends.tcp.backend import connect_members, create_elastic_engine
from tfdist.comm.backends.tcp.elastic_mesh import ElasticMesh
from tfdist.comm.backends.tcp.ports import free_ports
from tfdist.comm.backends.tcp.quorum import check_reach, LeftOutError
from tfdist.comm.backends.tcp.transport import TcpTransport


def run(count, work, guests=()):
    """Calls `work(engine, mesh)` in a thread for each rank."""
    places = [f"127.0.0.1:{port}" for port in free_ports(count + len(guests))]

    def start(rank):
        known = places[: rank + 1] if rank >= count else places[:count]
        with contextlib.closing(ElasticMesh(rank, known, 10.0, is_joining=rank >= count)) as mesh:
            backend = create_elastic_engine(mesh)
            result = work(backend, mesh)
            if result:
                mesh.leave_group()
            return result

    with concurrent.futures.ThreadPoolExecutor(len(places)) as pool:
        return list(pool.map(start, range(len(places))))


def exchange(backend):
    """The sum over the ranks that are there, which is regrouped until it can be made."""
    groups = []
    while True:
        try:
            ranks = backend.control.all_gather_array(np.ones(1, np.int64))
            return int(ranks.sum()), float(backend._sum(np.ones(1000))[-1]), groups
        except ConnectionError as error:
            if not backend.members.are_missed(error):
                raise
            groups.append([rank for rank, _ in backend.members.regroup("here")])


def test_those_that_are_left_go_on():
    dies_at = {3: 2, 0: 4, 1: 4}

    def work(backend, mesh):
        step, groups = 0, []
        while step < 8:
            if dies_at.get(mesh.rank) == step:
                return None
            try:
                ranks = backend.control.all_gather_array(np.ones(1, np.int64))
                assert backend._sum(np.ones(1000))[-1] == len(ranks)
                step += 1
            except ConnectionError as error:
                if not backend.members.are_missed(error):
                    raise
                said = backend.members.regroup(step)
                # Some may have finished a step that others have not.
                step = max(number for _, number in said)
                groups.append([rank for rank, _ in said])
        return len(ranks), groups[-1]

    assert run(5, work) == [None, None, (2, [2, 4]), None, (2, [2, 4])]


def test_who_takes_leave_does_not_stop_those_that_wait_for_each_other():
    connected = threading.Barrier(3, timeout=30)

    def work(backend, mesh):
        transport, heard = TcpTransport(mesh), np.zeros(1)
        connected.wait()
        if mesh.rank == 1:
            transport.wait_all([transport.receive(heard, 2)])
        if mesh.rank == 2:
            while 0 in mesh._watched:
                mesh.look()
            time.sleep(0.2)  # rank 1 has looked as well
            transport.wait_all([transport.send(np.ones(1), 1)])
        return heard.tolist()

    assert run(3, work) == [[0], [1], [0]]


@pytest.mark.parametrize("wants", ["a sum", "a connection"])
def test_who_has_taken_leave_is_missed_by_those_that_want_more(wants):
    connected = threading.Barrier(3, timeout=30)

    def work(backend, mesh):
        connected.wait()
        if mesh.rank == 2:  # the last one calls the others; another one might answer them still
            return "ended"
        if wants == "a connection":
            with pytest.raises(ConnectionError):
                mesh.open(range(3), 10.0)
            backend.members.regroup("here")
        return exchange(backend)[:2]

    assert run(3, work) == [(2, 2.0), (2, 2.0), "ended"]


def test_guests_ask_and_are_let_in():
    def work(backend, mesh):
        if backend.is_joining:
            assert mesh.ask("name") == "the others"
            return [rank for rank, _ in backend.members.enter()], exchange(backend)[:2]
        ready = 0
        while ready < 2:
            mesh.guests.answer({"name": "the others"})
            ready = backend.control.all_gather_array(np.array([len(mesh.guests.ready)])).sum()
        said = backend.members.regroup(7, admits=True)
        assert said == [(0, 7), (1, 7), (2, None), (3, None)]
        return [rank for rank, _ in said], exchange(backend)[:2]

    assert run(2, work, guests=(2, 3)) == [([0, 1, 2, 3], (4, 4.0))] * 4


def test_who_keeps_the_others_waiting_is_left_out():
    gone_on = threading.Barrier(3, timeout=30)

    def work(backend, mesh):
        assert exchange(backend)[0] == 3
        mesh.patience_s = 1.5
        if mesh.rank == 1:
            gone_on.wait()
            with pytest.raises(SystemExit) as end:
                exchange(backend)
            return end.value.code == LEFT_OUT
        found = exchange(backend)
        gone_on.wait()
        return found

    # The first notices that it has waited, asks all, and waits as long again.
    assert run(3, work) == [(2, 2.0, [[0, 2]]), True, (2, 2.0, [[0, 2]])]


@pytest.mark.parametrize(("late", "where"), [(0, "sums"), (2, "sums"), (0, "agrees")])
def test_who_is_left_out_does_not_go_on_alone_when_the_others_have_ended_meanwhile(late, where):
    meshes, connected = {}, threading.Barrier(3, timeout=30)

    def stand_still():
        while any(mesh._listener.fileno() >= 0 for rank, mesh in meshes.items() if rank != late):
            time.sleep(0.05)

    def work(backend, mesh):
        meshes[mesh.rank] = mesh
        assert exchange(backend)[0] == 3
        connected.wait()
        mesh.patience_s = 1.5
        if mesh.rank != late:
            return exchange(backend)[0]
        read = mesh._read
        mesh._read = lambda rank: stand_still() or read(rank)
        with pytest.raises(SystemExit) as end:
            backend.members.regroup("here") if where == "agrees" else stand_still() or exchange(backend)
        return end.value.code

    assert run(3, work) == [LEFT_OUT if rank == late else 2 for rank in range(3)]


def test_the_smaller_part_of_a_network_that_is_cut_does_not_go_on():
    check_reach([0, 3], [])
    check_reach([0, 3], [1, 2])  # of equal parts, that with the lowest rank
    for found in ([0], [3, 4]):
        with pytest.raises(LeftOutError, match="cannot reach rank 1, 2"):
            check_reach(found, [1, 2])


def test_of_two_parts_that_reset_each_others_connections_one_goes_on():
    """As after a cable was pulled for some seconds: both parts live, and can call each other again."""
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


def test_who_does_not_start_ends_the_others_so_that_a_launcher_may_start_all_again(monkeypatch):
    addresses = tuple(f"127.0.0.1:{port}" for port in free_ports(2))
    monkeypatch.setenv("TFDIST_START_TIMEOUT_S", "0.3")
    with pytest.raises(TimeoutError, match="rank 1"):
        connect_members(Launch("TF_CONFIG", 0, 2, "tcp", (), addresses=addresses))
    monkeypatch.setenv(MIN_RANKS, "1")
    with pytest.raises(SystemExit) as ended:
        connect_members(Launch("TF_CONFIG", 0, 2, "tcp", (), addresses=addresses))
    assert ended.value.code == TOO_FEW
