"""Messages and connections grow slowly with the job, and ranks are lost before they connect."""

import contextlib
import math
import subprocess
import sys
import threading
import time
from types import SimpleNamespace
from unittest import mock

import numpy as np
import psutil
import pytest

from tests.support.comm.backends.tcp.elastic_mesh import exchange, run
from tests.support.comm.backends.tcp.mesh import addresses, run_ranks
from tests.support.errors import refused
from tests.support.harness import ROOT
from tests.support.netlab import Lab, why_not
from tfdist.cluster.launch import START_TIMEOUT
from tfdist.comm.backends.interrupt import Interrupt
from tfdist.comm.backends.tcp.control_plane import TcpControlPlane
from tfdist.comm.backends.tcp.handshake import ClientHandshake
from tfdist.comm.backends.tcp.mailbox import TcpMailbox
from tfdist.comm.backends.tcp.transport import TcpTransport
from tfdist.errors import CommunicationError, RankMismatchError


@pytest.mark.slow(except_for=["1", "2", "7"])
@pytest.mark.parametrize("size", [1, 2, 7, pytest.param(24, marks=pytest.mark.slow)])
def test_an_all_gather_needs_logarithmically_many_messages_and_connections(size):
    blocks = [np.arange(2 * (rank % 4)).reshape(-1, 2) + 100 * rank for rank in range(size)]
    rounds = math.ceil(math.log2(size))

    def work(mesh):
        transport = TcpTransport(mesh)
        control = TcpControlPlane(transport)
        control.open_mailbox()
        assert len(mesh._opened) == size - 1
        with mock.patch.object(transport, "send", wraps=transport.send) as send:
            gathered = control.all_gather_array(blocks[mesh.rank])
        np.testing.assert_array_equal(gathered, np.concatenate(blocks))
        assert send.call_count <= 4 * rounds
        assert sum(map(len, mesh._channels.values())) <= 2 * rounds
        assert control.all_gather_array(np.empty((1, 0))).shape == (size, 0)

    assert run_ranks(addresses(size), work, timeout_s=60) == [None] * size


@pytest.mark.parametrize("size", [1, 2, 7])
def test_only_rank_0_has_the_result_of_a_gather(size):
    def work(mesh):
        control = TcpControlPlane(TcpTransport(mesh))
        return control.gather_to_chief(np.array([mesh.rank, 0.5])).tolist()

    chief, *others = run_ranks(addresses(size), work)
    assert chief == [[rank, 0.5] for rank in range(size)]
    assert others == [[]] * (size - 1)


def test_a_gather_of_2048_simulated_ranks_moves_few_rows():
    received = []
    for rank in range(2048):
        rows = []
        transport = SimpleNamespace(
            rank=rank,
            size=2048,
            receive=lambda array, source, rows=rows: rows.append(len(array)),
            send=lambda array, destination: None,
            wait_all=lambda requests: None,
        )
        TcpControlPlane(transport).gather_to_chief(np.zeros(3))
        received.append(sum(rows))
    assert received[0] == 2047
    assert sum(received) == 11_264  # an all-gather moves 2048 * 2047


def test_a_rank_that_dies_before_its_first_message_is_named_by_lower_and_higher_ranks():
    started = threading.Barrier(3, timeout=30)

    def work(mesh):
        transport = TcpTransport(mesh)
        started.wait()
        if mesh.rank == 1:
            mesh.close()
            return
        with pytest.raises(CommunicationError, match="Lost rank 1"):
            transport.wait_all([transport.send(np.ones(1), 1)])

    assert run_ranks(addresses(3), work) == [None] * 3


@pytest.mark.parametrize("leaving", [0, 1])
def test_a_rank_that_leaves_before_its_first_message_is_not_awaited(leaving):
    started = threading.Barrier(2, timeout=30)

    def work(backend, mesh):
        started.wait()
        return "left" if mesh.rank == leaving else exchange(backend)[0]

    assert run(2, work)[1 - leaving] == 1


@pytest.mark.slow
def test_an_unanswered_handshake_is_subject_to_patience_and_interrupts(monkeypatch):
    monkeypatch.setenv(START_TIMEOUT, "0.2")  # It does not apply to a port that is open.
    together = threading.Barrier(2, timeout=10)

    def work(mesh):
        interrupt = Interrupt()
        transport = TcpTransport(mesh, interrupt=interrupt)
        if mesh.rank == 0:
            with mesh._listener.lock:  # It answers nobody, like a stopped process.
                together.wait()
                together.wait()
            return
        together.wait()
        request = transport.send(np.ones(1), 0)
        mesh.drop_slow_s = 0.3
        with pytest.raises(ConnectionError, match="too long"):
            transport.wait_all([request])
        interrupt.reason = "rank 0 left"
        with refused(RankMismatchError, ranks="rank 0 left"):
            transport.wait_all([request])
        together.wait()

    assert run_ranks(addresses(2), work) == [None] * 2


def test_the_rendezvous_server_of_horovod_stays_on_loopback_on_one_machine():
    elastic = pytest.importorskip("tfdist.comm.backends.horovod.elastic")
    with elastic._rendezvous_server([0, 1], "127.0.0.1") as port:
        sockets = psutil.Process().net_connections("tcp")
        assert [sock.laddr.ip for sock in sockets if sock.laddr.port == port] == ["127.0.0.1"]


@pytest.mark.slow
def test_horovod_does_not_restart_if_a_rank_was_lost_after_the_agreement(monkeypatch):
    elastic = pytest.importorskip("tfdist.comm.backends.horovod.elastic")
    monkeypatch.setattr(elastic, "_rendezvous_server", lambda *_: contextlib.nullcontext(0))
    monkeypatch.setattr(elastic.ElasticHorovod, "_settings", lambda *arguments: {})
    init = mock.Mock()
    monkeypatch.setattr(elastic.ElasticHorovod, "_init", init)
    started = threading.Barrier(4, timeout=30)

    def work(mesh):
        horovod = elastic.ElasticHorovod(None, mesh, TcpControlPlane(TcpTransport(mesh)))
        started.wait()
        if mesh.rank == 3:  # A broadcast reaches some ranks without it.
            mesh.close()
            return
        with pytest.raises(ConnectionError):
            horovod.connect(range(4))

    assert run_ranks(addresses(4), work) == [None] * 4
    init.assert_not_called()


@pytest.mark.parametrize("firewall", ["rejects", "drops", "closes"])
def test_a_port_that_is_blocked_after_the_start_is_named(firewall, monkeypatch):
    monkeypatch.setenv(START_TIMEOUT, "0.1")
    together = threading.Barrier(2, timeout=30)
    endpoints = addresses(2)

    def block(mesh):
        if firewall == "rejects":
            mesh._listener.close()
        elif firewall == "drops":
            monkeypatch.setattr(ClientHandshake, "advance", mock.Mock(side_effect=BlockingIOError))
        else:
            mesh._is_expected = lambda connection, hello: False

    def work(mesh):
        transport = TcpTransport(mesh)
        mesh.drop_slow_s = 3
        together.wait()
        if mesh.rank == 0:
            block(mesh)
        together.wait()
        try:
            if mesh.rank == 1:
                with pytest.raises(CommunicationError, match=f"{endpoints[0]}.*Firewalls"):
                    transport.wait_all([transport.send(np.ones(1), 0)])
        finally:
            together.wait()

    assert run_ranks(endpoints, work) == [None] * 2


def test_a_dropped_handshake_is_repeated():
    together = threading.Barrier(2, timeout=30)

    def work(mesh):
        control = TcpControlPlane(TcpTransport(mesh))
        # A handshake asks twice: the first is dropped at its hello, the second at its proof.
        mesh._is_expected = mock.Mock(side_effect=[False, True, False, True, True])
        together.wait()
        return control.all_gather_array(np.array([mesh.rank])).tolist()

    assert run_ranks(addresses(2), work) == [[0, 1]] * 2


def test_each_mailbox_gets_its_own_messages_and_then_the_loss():
    together = threading.Barrier(2, timeout=30)

    def work(mesh):
        mailboxes = [TcpMailbox(mesh), TcpMailbox(mesh)]
        if mesh.rank == 1:
            for number, mailbox in enumerate(mailboxes):
                mailbox.send(0, {"number": number})
        together.wait()
        mesh.check_peers()  # A message is no loss.
        together.wait()
        if mesh.rank == 1:
            mesh.close()
            return
        for number, mailbox in enumerate(mailboxes):
            received = []
            while len(received) < 2:
                received += mailbox.receive()
                time.sleep(0.001)
            assert received == [(1, {"number": number}), (1, {"lost": True})]
            assert not list(mailbox.receive())

    assert run_ranks(addresses(2), work) == [None] * 2


MAIL_TO_A_LOST_HOST = """
import sys, time
from tfdist.comm.backends.tcp import mesh
from tfdist.comm.backends.tcp.mailbox import TcpMailbox

mesh._UNREACHABLE_MS = 1000
rank = int(sys.argv[1])
mailbox = TcpMailbox(mesh.SocketMesh(rank, sys.argv[2:], 30))
print("ready", flush=True)
sys.stdin.read()
mailbox.send(1 - rank, {"ask": True})
for _ in range(100):
    time.sleep(0.1)
    if list(mailbox.receive()) == [(1 - rank, {"lost": True})]:
        print("lost")
        break
"""


@pytest.mark.slow
@pytest.mark.system
def test_an_unacknowledged_message_does_not_hide_a_lost_host():
    if reason := why_not():
        pytest.skip(reason)
    with Lab(2) as lab:
        endpoints = [f"{host}:2100" for host in lab.hosts]
        ranks = []
        for rank in range(2):
            argv = [sys.executable, "-c", MAIL_TO_A_LOST_HOST, str(rank), *endpoints]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            ranks.append(subprocess.Popen(lab.command(argv, rank), cwd=ROOT, text=True, **pipes))
        assert [rank.stdout.readline() for rank in ranks] == ["ready\n"] * 2
        lab.cut(0)
        assert [rank.communicate()[0] for rank in ranks] == ["lost\n"] * 2
