"""Ranks that are threads; some end, and others come."""

import concurrent.futures
import contextlib
import socket
import threading
import time

import numpy as np
import pytest

from tfdist.communicators.tcp.elastic_mesh import ElasticMesh
from tfdist.communicators.tcp.engine import connect_members, create_elastic_engine
from tfdist.communicators.tcp.ports import free_ports
from tfdist.communicators.tcp.reach import check_reach, LeftOutError
from tfdist.communicators.tcp.transport import TcpTransport
from tfdist.launch import Launch, LEFT_OUT, MIN_RANKS, TOO_FEW


def run(count, work, guests=()):
    """Calls `work(engine, mesh)` in a thread for each rank."""
    places = [f"127.0.0.1:{port}" for port in free_ports(count + len(guests))]

    def start(rank):
        known = places[: rank + 1] if rank >= count else places[:count]
        with contextlib.closing(ElasticMesh(rank, known, 10.0, is_guest=rank >= count)) as mesh:
            engine = create_elastic_engine(mesh)
            result = work(engine, mesh)
            if result:
                mesh.take_leave()
            return result

    with concurrent.futures.ThreadPoolExecutor(len(places)) as pool:
        return list(pool.map(start, range(len(places))))


def exchange(engine):
    """The sum over the ranks that are there, which is regrouped until it can be made."""
    groups = []
    while True:
        try:
            ranks = engine.control.gather_array(np.ones(1, np.int64))
            return int(ranks.sum()), float(engine._sum(np.ones(1000))[-1]), groups
        except ConnectionError as error:
            if not engine.members.are_missed(error):
                raise
            groups.append([rank for rank, _ in engine.members.regroup("here")])


def test_those_that_are_left_go_on():
    dies_at = {3: 2, 0: 4, 1: 4}

    def work(engine, mesh):
        step, groups = 0, []
        while step < 8:
            if dies_at.get(mesh.rank) == step:
                return None
            try:
                ranks = engine.control.gather_array(np.ones(1, np.int64))
                assert engine._sum(np.ones(1000))[-1] == len(ranks)
                step += 1
            except ConnectionError as error:
                if not engine.members.are_missed(error):
                    raise
                said = engine.members.regroup(step)
                # Some may have finished a step that others have not.
                step = max(number for _, number in said)
                groups.append([rank for rank, _ in said])
        return len(ranks), groups[-1]

    assert run(5, work) == [None, None, (2, [2, 4]), None, (2, [2, 4])]


def test_who_takes_leave_does_not_stop_those_that_wait_for_each_other():
    connected = threading.Barrier(3, timeout=30)

    def work(engine, mesh):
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

    def work(engine, mesh):
        connected.wait()
        if mesh.rank == 2:  # the last one calls the others; another one might answer them still
            return "ended"
        if wants == "a connection":
            with pytest.raises(ConnectionError):
                mesh.open(range(3), 10.0)
            engine.members.regroup("here")
        return exchange(engine)[:2]

    assert run(3, work) == [(2, 2.0), (2, 2.0), "ended"]


def test_guests_ask_and_are_let_in():
    def work(engine, mesh):
        if engine.is_guest:
            assert mesh.ask("name") == "the others"
            return [rank for rank, _ in engine.members.enter()], exchange(engine)[:2]
        ready = 0
        while ready < 2:
            mesh.guests.answer({"name": "the others"})
            ready = engine.control.gather_array(np.array([len(mesh.guests.ready)])).sum()
        said = engine.members.regroup(7, admits=True)
        assert said == [(0, 7), (1, 7), (2, None), (3, None)]
        return [rank for rank, _ in said], exchange(engine)[:2]

    assert run(2, work, guests=(2, 3)) == [([0, 1, 2, 3], (4, 4.0))] * 4


def test_who_keeps_the_others_waiting_is_left_out():
    gone_on = threading.Barrier(3, timeout=30)

    def work(engine, mesh):
        assert exchange(engine)[0] == 3
        mesh.patience_s = 1.5
        if mesh.rank == 1:
            gone_on.wait()
            with pytest.raises(SystemExit) as end:
                exchange(engine)
            return end.value.code == LEFT_OUT
        found = exchange(engine)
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

    def work(engine, mesh):
        meshes[mesh.rank] = mesh
        assert exchange(engine)[0] == 3
        connected.wait()
        mesh.patience_s = 1.5
        if mesh.rank != late:
            return exchange(engine)[0]
        read = mesh._read
        mesh._read = lambda rank: stand_still() or read(rank)
        with pytest.raises(SystemExit) as end:
            engine.members.regroup("here") if where == "agrees" else stand_still() or exchange(engine)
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

    def work(engine, mesh):
        assert exchange(engine)[0] == 4
        everyone.wait()
        for rank in {0, 1, 2, 3} - ({0, 1} if mesh.rank < 2 else {2, 3}):
            mesh._watched[rank].shutdown(socket.SHUT_RDWR)
        everyone.wait()
        try:
            return exchange(engine)[0]
        except SystemExit as end:
            return end.code
        finally:
            everyone.wait()  # it lives

    assert run(4, work) == [2, 2, LEFT_OUT, LEFT_OUT]


def test_who_does_not_start_ends_the_others_so_that_a_launcher_may_start_all_again(monkeypatch):
    addresses = tuple(f"127.0.0.1:{port}" for port in free_ports(2))
    monkeypatch.setenv("TFDIST_START_TIMEOUT_S", "0.3")
    with pytest.raises(TimeoutError, match="rank 1"):
        connect_members(Launch("TF_CONFIG", 0, 2, "tensorflow", (), addresses=addresses))
    monkeypatch.setenv(MIN_RANKS, "1")
    with pytest.raises(SystemExit) as ended:
        connect_members(Launch("TF_CONFIG", 0, 2, "tensorflow", (), addresses=addresses))
    assert ended.value.code == TOO_FEW
