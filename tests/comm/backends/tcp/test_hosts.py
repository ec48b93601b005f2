"""Admission by address, with mocks of the name server and of this machine's addresses."""

from unittest import mock

import pytest

from tfdist.comm.backends.tcp import hosts
from tfdist.comm.backends.tcp.handshake import RefusedError
from tfdist.comm.backends.tcp.hosts import HostCheck, is_this_machine


@pytest.fixture
def names(monkeypatch):
    known = {"here": {"127.0.1.1"}, "b": {"192.0.2.2", "2001:db8::2"}}
    monkeypatch.setattr(
        hosts, "_resolve", mock.Mock(side_effect=lambda name: known.get(name, set()))
    )
    monkeypatch.setattr(hosts, "_is_own", lambda address: address in ("127.0.1.1", "192.0.2.1"))
    return known


def is_admitted(check, client, *listed):
    connection = mock.Mock()
    connection.getpeername.return_value = (client, 50000)
    connection.getsockname.return_value = ("192.0.2.1", 2222)
    try:
        check.require(connection, listed)
    except RefusedError:
        return False
    return True


@pytest.mark.parametrize(
    ("client", "listed", "expected"),
    [
        ("::ffff:192.0.2.2", ["unknown", "b"], True),
        ("2001:db8::2", ["b"], True),
        ("192.0.2.9", ["here", "b"], False),
        ("127.0.0.1", ["here"], True),
        ("192.0.2.1", ["here"], True),
        ("127.0.0.6", ["b"], False),  # a sidecar proxy forwards any client
        ("192.0.2.2", ["unknown"], False),
    ],
)
def test_a_client_must_be_on_a_listed_host(names, client, listed, expected):
    assert is_admitted(HostCheck(), client, *listed) == expected


def test_a_name_may_appear_late_and_change_its_address(names, monkeypatch):
    monkeypatch.setattr(hosts, "_LOOKUP_S", 0)
    check = HostCheck()
    for address in ("192.0.2.3", "192.0.2.4"):
        assert not is_admitted(check, address, "pod")
        names["pod"] = {address}
        assert is_admitted(check, address, "pod")
    names.clear()  # the name server fails
    assert not is_admitted(check, "192.0.2.3", "pod")
    assert is_admitted(check, "192.0.2.4", "pod")


def test_refused_clients_cause_few_lookups(names, monkeypatch):
    monkeypatch.setattr(hosts, "_LOOKUP_S", 3600)
    check = HostCheck()
    assert not any(is_admitted(check, "192.0.2.9", "b") for _ in range(100))
    assert hosts._resolve.call_count == 1


def test_only_one_name_of_this_machine_is_this_machine(names):
    assert is_this_machine(["here", "here"])
    assert not any(map(is_this_machine, (["b", "b"], ["here", "b"], ["unknown"], [])))
