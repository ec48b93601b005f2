"""Where ranks listen, and that silent or garbled clients on loopback do not disturb them."""

import concurrent.futures
import contextlib
import errno
import random
import socket
import tracemalloc

import numpy as np
import pytest

from tests.support.comm.backends.tcp.elastic_mesh import run
from tests.support.comm.backends.tcp.mesh import addresses, run_ranks
from tfdist.comm.backends.tcp.control_plane import TcpControlPlane
from tfdist.comm.backends.tcp.handshake import call
from tfdist.comm.backends.tcp.join_requests import JOIN_CHANNEL
from tfdist.comm.backends.tcp.listener import bind, MAX_PENDING
from tfdist.comm.backends.tcp.mesh import _HELLO, _MAGIC, SocketMesh
from tfdist.comm.backends.tcp.ports import find_addresses, generate_key
from tfdist.comm.backends.tcp.transport import TcpTransport


def client(mesh):
    return socket.create_connection(("127.0.0.1", mesh._listener.port), 10)


def send_malformed(mesh, count):
    """Noise, truncated greetings and wrong proofs.

    Each tenth is a malformed request after a valid handshake.
    """
    rng = random.Random(mesh.rank)
    for number in range(count):
        hello = _HELLO.pack(_MAGIC, mesh._job, JOIN_CHANNEL, 10 + number)
        noise = rng.randbytes(rng.randrange(200))
        data = hello[: rng.choice([0, 9, 20])] + noise
        with client(mesh) as connection:
            if number % 10 == 0:
                assert call(connection, hello, mesh._secret)
                text = rng.choice(
                    [
                        noise,
                        b"[" * 1000,
                        b"7",
                        b"{}",
                        b'{"ask": []}',
                        b'{"address": 1}',
                        b'{"address": "a"}',
                    ]
                )
                data = rng.choice([len(text), len(text), 1001, 2**32 - 1]).to_bytes(4, "big") + text
            with contextlib.suppress(OSError):  # the rank may have closed it already
                connection.sendall(data)
                connection.shutdown(socket.SHUT_WR)
                while connection.recv(64):
                    pass


@pytest.mark.slow
def test_a_job_continues_through_10000_malformed_messages():
    def work(backend, mesh):
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            sent = pool.submit(send_malformed, mesh, 5000)
            done = 0
            while done < 2:
                concurrent.futures.wait([sent], 0.003)
                assert not mesh.join_requests.answer({})
                total, done = backend.control.all_reduce_array(
                    np.array([mesh.rank + 1, sent.done()])
                )
                assert total == 3
            sent.result()
        return mesh.epoch, len(mesh._accepted), len(mesh._listener._pending)

    tracemalloc.start()
    try:
        assert run(2, work) == [(0, 0, 0)] * 2
        assert tracemalloc.get_traced_memory()[1] < 2 * 2**20
    finally:
        tracemalloc.stop()


def test_silent_clients_delay_nothing():
    def work(backend, mesh):
        with contextlib.ExitStack() as stack:
            silent = [stack.enter_context(client(mesh)) for _ in range(MAX_PENDING + 10)]
            assert silent[0].recv(1) == b""
            assert call(silent[-1], _HELLO.pack(_MAGIC, mesh._job, JOIN_CHANNEL, 9), mesh._secret)
            for byte in b'\0\0\0\x11{"address":"a:1"}':
                assert not mesh.join_requests.answer({})
                silent[-1].sendall(bytes([byte]))
            while not mesh.join_requests.answer({}):
                pass
            return backend.control.all_gather_array(
                np.array([len(mesh.open(range(2), 10.0))])
            ).tolist()

    assert run(2, work) == [[1, 1]] * 2


@pytest.mark.slow
def test_a_generated_key_is_shared_and_required():
    def work(first):
        allgather = TcpControlPlane(TcpTransport(first)).all_gather_strings
        with contextlib.closing(
            SocketMesh(first.rank, find_addresses(allgather), 10.0, generate_key(allgather))
        ) as mesh:
            with client(mesh) as connection:
                return allgather(str(call(connection, _HELLO.pack(_MAGIC, mesh._job, 5, 1), b"")))

    assert run_ranks(addresses(2), work) == [["False", "False"]] * 2


@pytest.mark.parametrize(
    ("host", "expected"), [("localhost", "127.0.0.1"), ("127.0.0.2", "127.0.0.2"), ("a", None)]
)
def test_only_a_loopback_address_is_bound_as_it_is(host, expected):
    with bind(f"{host}:0") as server:
        assert server.getsockname()[0] in ([expected] if expected else ["::", "0.0.0.0"])


def test_a_passing_lack_of_file_descriptors_is_forgotten(monkeypatch):
    def accept_later(server):
        monkeypatch.undo()
        raise OSError(errno.EMFILE, "")

    monkeypatch.setattr(socket.socket, "accept", accept_later)
    with contextlib.closing(SocketMesh(0, addresses(1), 10.0)) as mesh, client(mesh) as connection:
        assert call(connection, _HELLO.pack(_MAGIC, mesh._job, 5, 1), mesh._secret)
        assert mesh._listener.failure is None
