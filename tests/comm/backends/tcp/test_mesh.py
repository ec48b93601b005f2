"""Ranks that are threads of this process, on real connections."""

import concurrent.futures
import contextlib
import socket
import threading
import time
import zlib

import numpy as np
import pytest

from tests.support.comm.backends.tcp.mesh import addresses, run_ranks
from tests.support.errors import refused
from tfdist.cluster.launch import Launch
from tfdist.comm.backends.p2p.plan_runner import PlannedAllReduce, PlanRunner
from tfdist.comm.backends.tcp.backend import connect
from tfdist.comm.backends.tcp.control_plane import TcpControlPlane
from tfdist.comm.backends.tcp.handshake import _REFUSAL, call, ServerHandshake
from tfdist.comm.backends.tcp.mesh import _HELLO, _MAGIC, SocketMesh
from tfdist.comm.backends.tcp.transport import TcpTransport
from tfdist.errors import CommunicationError, InvalidArgumentError
from tfdist.plans.ring import ring


def answer(connection, key):
    handshake = ServerHandshake(connection, key, 5, b"hello".__eq__)
    with contextlib.suppress(CommunicationError):
        while not handshake.advance():
            pass
        return True
    return False


@pytest.mark.slow
def test_collectives_and_subgroups():
    def exchange(mesh):
        control = TcpControlPlane(TcpTransport(mesh))
        transport = TcpTransport(mesh)
        ragged = control.all_gather_array(np.full((mesh.rank, 2), mesh.rank, np.int64))
        assert control.all_reduce_array(np.array([mesh.rank, 1])).tolist() == [6, 4]
        root = control.broadcast_array(np.array(mesh.rank + 5.0), root=2)
        reduced = PlannedAllReduce(
            PlanRunner(transport, 2**16), lambda length, itemsize: ring(4, length)
        )(np.arange(2.0**17))
        pair = transport.among([[0, 2], [3, 1]])
        names = TcpControlPlane(pair).all_gather_array(np.array([mesh.rank]))
        return (
            ragged[:, 0].tolist(),
            float(root),
            bool((reduced == 4 * np.arange(2.0**17)).all()),
            names.tolist(),
        )

    results = run_ranks(addresses(4), exchange)
    assert [result[:3] for result in results] == [([1, 2, 2, 3, 3, 3], 7.0, True)] * 4
    assert [result[3] for result in results] == [[0, 2], [3, 1], [0, 2], [3, 1]]


@pytest.mark.slow
def test_a_missing_rank_is_named_and_the_port_is_released():
    endpoints = addresses(4)
    for _ in range(2):
        errors = run_ranks(endpoints, None, ranks=[0, 1, 3], timeout_s=1)
        assert all(isinstance(error, TimeoutError) for error in errors)
        for rank, error in zip((0, 1, 3), errors, strict=True):
            assert f"Received by rank {rank}: nothing from rank 2 at {endpoints[2]}." in str(error)


@pytest.mark.slow
def test_a_lost_rank_is_named():
    def wait_for_rank_1(mesh):
        transport = TcpTransport(mesh)
        TcpControlPlane(transport).all_gather_array(np.ones(1))  # connects all three
        connected.wait()
        if mesh.rank == 1:
            mesh.close()
            return None
        with pytest.raises(CommunicationError) as caught:
            # Rank 2 waits for one that waits itself.
            transport.wait_some([transport.receive(np.empty(1), 1 if mesh.rank == 0 else 0)])
        return str(caught.value)

    endpoints = addresses(3)
    connected = threading.Barrier(3, timeout=30)
    of_rank_0, _, of_rank_2 = run_ranks(endpoints, wait_for_rank_1)
    assert (
        of_rank_0
        == f"The connection to rank 1 at {endpoints[1]} is broken: the peer has closed it."
    )
    assert of_rank_2 == f"Lost rank 1 at {endpoints[1]}: exited or unreachable."


def test_foreign_connections_are_rejected():
    endpoints = addresses(2)
    # A rank that was started again.
    again = _HELLO.pack(_MAGIC, zlib.crc32(" ".join(endpoints).encode()), 0, 1)

    def be_called(mesh):
        if mesh.rank == 0:
            for data in (b"GET / HTTP/1.1\r\nHost: here\r\n\r\n", b"short", again):
                with socket.create_connection(
                    ("127.0.0.1", int(endpoints[0].split(":")[1]))
                ) as stranger:
                    stranger.sendall(data)
                    with contextlib.suppress(OSError):  # the connection may be closed already
                        stranger.shutdown(socket.SHUT_WR)
                        assert stranger.recv(8) == b""
        return TcpControlPlane(TcpTransport(mesh)).all_gather_array(np.array([mesh.rank])).tolist()

    assert run_ranks(endpoints, be_called) == [[0, 1], [0, 1]]


def test_a_rank_that_is_started_again_while_others_start():
    endpoints = addresses(3)

    def start(rank):
        with contextlib.closing(SocketMesh(rank, endpoints, 20.0)) as mesh:
            return TcpControlPlane(TcpTransport(mesh)).all_gather_array(np.array([rank])).tolist()

    with concurrent.futures.ThreadPoolExecutor(3) as pool:
        results = [pool.submit(start, 0)]
        while True:
            with contextlib.suppress(ConnectionRefusedError):
                with socket.create_connection(
                    ("127.0.0.1", int(endpoints[0].split(":")[1]))
                ) as dies:
                    assert call(
                        dies,
                        _HELLO.pack(_MAGIC, zlib.crc32(" ".join(endpoints).encode()), 0, 1),
                        b"",
                    )
                    time.sleep(0.2)  # rank 0 takes it for rank 1
                    break
        results += [pool.submit(start, 1), pool.submit(start, 2)]
        assert [result.result() for result in results] == [[0, 1, 2]] * 3


def test_a_port_that_is_taken():
    (address,) = addresses(1)
    with socket.create_server(("127.0.0.1", int(address.split(":")[1]))):
        with pytest.raises(OSError, match=f"Received: {address}"):
            SocketMesh(0, [address], 1)


def test_the_start_timeout(monkeypatch):
    launch = Launch("TF_CONFIG", 0, 2, "tcp", (), addresses=tuple(addresses(2)))
    monkeypatch.setenv("TFDIST_START_TIMEOUT_S", "0.2")
    begin_s = time.monotonic()
    with pytest.raises(TimeoutError, match=r"must start within 0\.2 s"):
        connect(launch)
    assert time.monotonic() - begin_s < 5
    monkeypatch.setenv("TFDIST_START_TIMEOUT_S", "soon")
    with refused(InvalidArgumentError, TFDIST_START_TIMEOUT_S="soon"):
        connect(launch)
    with pytest.raises(InvalidArgumentError, match="TF_CONFIG"):
        connect(None)


@pytest.mark.parametrize("secrets", [(b"", b""), (b"one", b"one"), (b"one", b"two"), (b"one", b"")])
def test_both_sides_must_know_the_secret(secrets):
    """The server too: a stranger may have taken the port of a rank that has ended."""
    caller, answerer = socket.socketpair()
    with concurrent.futures.ThreadPoolExecutor(2) as pool, caller, answerer:
        called = pool.submit(lambda: call(caller, b"hello", secrets[0]) or caller.close())
        answered = pool.submit(lambda: answer(answerer, secrets[1]) or answerer.close())
        assert bool(called.result()) == bool(answered.result()) == (secrets[0] == secrets[1])


def test_a_server_with_a_wrong_proof_is_rejected():
    caller, stranger = socket.socketpair()
    with caller, stranger:
        stranger.sendall(bytes(16 + 32))  # its random number, and a wrong proof
        assert not call(caller, b"hello", b"one")


def test_an_unauthenticated_client_gets_no_proof():
    stranger, answerer = socket.socketpair()
    with stranger:
        with answerer:
            stranger.sendall(b"hello" + bytes(16 + 32))  # its random number, and a wrong proof
            assert not answer(answerer, b"short")
        assert stranger.recv(1024)[16:] == _REFUSAL  # after a random number


@pytest.mark.slow
def test_a_client_notices_a_closed_handshake():
    with socket.create_server(("127.0.0.1", 0)) as server:
        caller = socket.create_connection(server.getsockname())
        answerer, _ = server.accept()
    answerer.settimeout(0.1)

    class Busy:
        """A caller that is held up before its proof."""

        recv = caller.recv

        def sendall(self, data):
            time.sleep(0 if data.startswith(b"hello") else 0.5)
            caller.sendall(data)

    def give_up():
        with answerer, pytest.raises(TimeoutError):
            answer(answerer, b"")

    with concurrent.futures.ThreadPoolExecutor(1) as pool, caller:
        answered = pool.submit(give_up)
        with contextlib.suppress(ConnectionError):
            assert not call(Busy(), b"hello", b"")
        answered.result()
