"""The exchange of addresses through a master, between threads on loopback."""

import os
import socket
import time
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait

import pytest

from tests.support.errors import refused
from tfdist.cluster.key_file import home_key
from tfdist.cluster.launch import KEY, Launch, MASTER_PORT
from tfdist.cluster.platforms import INDEPENDENT
from tfdist.comm.backends.tcp import rendezvous
from tfdist.comm.backends.tcp.handshake import authenticate
from tfdist.comm.backends.tcp.ports import free_ports
from tfdist.errors import LaunchError


@pytest.fixture
def port():
    return free_ports(1)[0]


@pytest.fixture
def start(port, monkeypatch):
    """A function that starts a task, and returns the future of its peers."""
    monkeypatch.setattr(rendezvous, "_RETRY_S", 0.02)
    monkeypatch.delenv(KEY, raising=False)
    with ThreadPoolExecutor(64) as threads:

        def start_task(rank, size, processes=1, timeout_s=20):
            launch = Launch("a test", rank, size, "tcp", (), master=f"127.0.0.1:{port}")
            return threads.submit(rendezvous.find_peers, launch, processes, timeout_s)

        yield start_task


def test_tasks_get_consecutive_ranks_distinct_ports_and_one_key(start):
    counts = [3, 1, *[8] * 40]
    tasks = [start(rank, len(counts), count) for rank, count in enumerate(counts)]
    results = [task.result() for task in tasks]
    for rank, peers in enumerate(results):
        assert peers == results[0]._replace(first_rank=sum(counts[:rank]))
    assert len(set(results[0].addresses)) == sum(counts)
    assert results[0].key


def test_the_masters_name_may_appear_late(start, monkeypatch):
    resolve = socket.getaddrinfo
    failures = [socket.gaierror(socket.EAI_NONAME, "unknown name")] * 3

    def resolve_late(*args, **kwargs):
        if failures:
            raise failures.pop()
        return resolve(*args, **kwargs)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_late)
    task = start(1, 2)
    assert start(0, 2).result().addresses == task.result().addresses
    assert not failures


def test_a_task_that_has_exited_is_awaited_again(start):
    master = start(0, 3)
    with refused(LaunchError, cause=...):
        start(1, 3, timeout_s=0.2).result()
    last = start(2, 3)
    time.sleep(0.1)
    assert start(1, 3, processes=2).result().addresses == master.result().addresses
    assert last.result().first_rank == 3


def test_the_master_may_restart(start, port):
    with socket.create_server(("127.0.0.1", port)) as crashing:
        task = start(1, 2)
        crashing.accept()[0].close()
    assert start(0, 2).result().addresses == task.result().addresses


@pytest.mark.slow
def test_a_timeout_names_the_missing_task_to_all(start, monkeypatch, caplog):
    monkeypatch.setattr(rendezvous, "_WARN_S", 0.05)
    for task in (start(2, 3), start(0, 3, timeout_s=0.7)):
        with refused(LaunchError, missing=[1]):
            task.result()
    assert INDEPENDENT in caplog.text


def test_tasks_must_agree_on_their_number(start):
    for task in (start(0, 2), start(1, 3)):
        with refused(LaunchError, sizes=[2, 3]):
            task.result()


def test_one_of_two_tasks_with_the_same_rank_is_refused(start):
    start(0, 3)
    (older,), (newer,) = wait([start(1, 3), start(1, 3)], return_when=FIRST_COMPLETED)
    with refused(LaunchError, rank=1):
        older.result()
    assert start(2, 3).result().addresses == newer.result().addresses


def test_the_users_key_is_required_and_never_sent(start, monkeypatch):
    monkeypatch.setenv(KEY, "secret")
    master = start(0, 2)
    with monkeypatch.context() as patch:
        patch.setattr(
            rendezvous, "authenticate", lambda sock, hello, key: authenticate(sock, hello, b"typo")
        )
        with refused(LaunchError, peer=...):
            start(1, 2).result()
    assert start(1, 2).result().key == master.result().key == ""


def test_no_key_crosses_the_network_and_each_job_has_its_own(start, monkeypatch):
    sent = []
    send = rendezvous.send_message

    def record(connection, message):
        sent.append(message)
        send(connection, message)

    monkeypatch.setattr(rendezvous, "send_message", record)
    keys = {home_key(os.environ)}
    for _ in range(2):
        keys |= {task.result().key for task in (start(0, 2), start(1, 2))}
    assert (len(keys), len(sent)) == (3, 4)
    assert not any(key in str(sent) for key in keys)


def test_a_port_in_use_can_be_replaced(start, port, monkeypatch):
    with socket.create_server(("127.0.0.1", port)):
        with refused(LaunchError, master=f"127.0.0.1:{port}"):
            start(0, 2).result()
        monkeypatch.setenv(MASTER_PORT, str(free_ports(1)[0]))
        master = start(0, 2)
        assert start(1, 2).result().addresses == master.result().addresses
