"""The replicated log and its wire format, with members as threads of this process."""

import contextlib
import gzip
import json
import os
import pathlib
import pickle
import socket
import struct
import time
import zipfile
import zlib

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

pytest.importorskip("pysyncobj")

from pysyncobj.encryptor import getEncryptor

from tfdist.cli.member import connection as connections
from tfdist.cli.member.log import Log
from tfdist.cli.member.messages import decode, encode
from tfdist.cli.member.roster import Roster
from tfdist.cli.member.transport import MemberTransport
from tfdist.comm.backends.tcp.ports import free_ports, split_address
from tfdist.errors import CommunicationError


@pytest.fixture
def start(tmp_path):
    def start(address, peers, name):
        logs.append(Log(address, peers, "secret", tmp_path / name / "journal"))
        return logs[-1]

    logs = []
    yield start
    for log in logs:
        log.destroy_synchronous()


def wait_for(condition):
    end_s = time.monotonic() + 15
    while not condition():
        assert time.monotonic() < end_s
        time.sleep(0.01)


@pytest.mark.filterwarnings("ignore:unclosed file.*journal.meta:ResourceWarning")  # by PySyncObj
def test_a_journal_of_1_0_0_opens_and_reaches_new_members(start, tmp_path):
    peers = [f"127.0.0.1:{port}" for port in free_ports(2)]
    # Has each kind of change.
    with zipfile.ZipFile(pathlib.Path(__file__).with_name("journal-1.0.0.zip")) as archive:
        archive.extractall(tmp_path / "old")
    logs = [
        start(peers[0], peers, "old"),
        start(peers[1], peers, "new"),
        start("no vote", peers, "observer"),
    ]
    wait_for(lambda: all(log.has_majority and log.roster.ended == 2 for log in logs))
    for log in logs:
        assert (log.roster.addresses, log.roster._owners) == (["a:1", "b:1"], {"b:1": "b"})
    wait_for(lambda: logs[2].change("renew", 2))
    wait_for(lambda: all(log.roster.run == 3 for log in logs))
    logs[1].destroy_synchronous()
    wait_for(lambda: not logs[0].is_reachable(peers[1]))
    restarted = start(peers[1], peers, "new")
    wait_for(lambda: restarted.has_majority and restarted.roster.run == 3)


def test_a_member_unpickles_nothing_even_from_who_has_the_key(start, tmp_path):
    class Harmless:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "unpickled"),)

    address = f"127.0.0.1:{free_ports(1)[0]}"
    data = pickle.dumps(Harmless(), 0)
    log = start(address, [address], "member")
    client = MemberTransport("", [], "secret")
    wait_for(lambda: log.has_majority)
    with (
        socket.create_connection(split_address(address), 10) as plain,
        contextlib.suppress(ConnectionResetError),
    ):
        token = getEncryptor("secret").encrypt(zlib.compress(data))  # as PySyncObj sends it
        plain.sendall(struct.pack("i", len(token)) + token)
        plain.recv(1)
    assert not (tmp_path / "unpickled").exists()
    append = {"type": "append_entries", "term": 9, "commit_index": 9}
    messages = [
        {"type": "apply_command", "command": "\0" + data.decode()},
        {"type": "apply_command", "command": ["__setattr__", "run", 9]},
        {**append, "prevLogIdx": 1, "prevLogTerm": 0, "entries": [["\0" + data.decode(), 2, 9]]},
        {
            **append,
            "prevLogIdx": 1,
            "prevLogTerm": 0,
            "transmission": "finish",
            "data": data.decode(),
        },
        {**append, "serialized": [gzip.compress(data).decode("latin-1"), True, True]},
        {"type": "x" * connections.MAX_BYTES},
        {},
    ]
    for message in (data, b"[" * 10**5, *(json.dumps(payload).encode() for payload in messages)):
        connection = client.connect(address)
        connection.send(message)
        with connection.socket, pytest.raises(ConnectionError):
            wait_for(lambda connection=connection: None in connection.poll())
    with pytest.raises(ConnectionError):
        MemberTransport("", [], "another key").connect(address)
    assert log.change("end", 1)
    assert (log.roster.run, log.roster.ended) == (1, 1)
    assert not (tmp_path / "unpickled").exists()


def test_a_connection_is_encrypted_and_notices_replay_and_silence(monkeypatch):
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as near,
    ):
        with server.accept()[0] as far:
            sender, receiver = (
                connections.Connection(endpoint, b"key", b"hello", is_server=endpoint is far)
                for endpoint in (near, far)
            )
            sender.send(b"a message")
            assert b"a message" not in sender._outgoing
            near.sendall(sender._outgoing)
            wait_for(lambda: list(receiver.poll()) == [b"a message"])
            near.sendall(sender._outgoing)
            with pytest.raises(CommunicationError, match="replayed"):
                wait_for(lambda: list(receiver.poll()))
            monkeypatch.setattr(connections, "_SILENCE_S", 0)
            with pytest.raises(CommunicationError, match="not responding"):
                list(receiver.poll())


VALUES = st.recursive(
    st.none() | st.integers() | st.just("a"),
    lambda inner: st.lists(inner, max_size=2),
    max_leaves=3,
)


@pytest.mark.slow
@settings(derandomize=True, deadline=None)
@given(
    st.sampled_from([name for name in vars(Roster) if "__" not in name]),
    st.lists(VALUES, max_size=2),
)
def test_a_command_is_refused_or_applies(name, arguments):
    data = json.dumps({"command": [name, *arguments]}).encode()
    with contextlib.suppress(CommunicationError):
        assert encode(decode(data)) == data
        assert getattr(Roster(), name)(*arguments) is None
