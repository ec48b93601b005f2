"""Hosts as people type them."""

import json

import pytest

from tests.support.cli.run import run
from tests.support.errors import refused
from tfdist.cli.host_pool import discover
from tfdist.cli.hosts import local_names, own_user, read_hostfile, read_hosts
from tfdist.cli.start import Job, ssh_command
from tfdist.cli.text import decode
from tfdist.errors import InvalidArgumentError


@pytest.mark.parametrize(
    "line",
    ["a SLOTS=2", "a\tslots = 2", "a: 2", "a : 2", "a\xa02", "a cpu=2 max-slots=4 port=22", "a\rA"],
)
def test_spellings_and_encodings(line):
    for encoding in ("utf-8-sig", "utf-16", "utf-16-le", "latin-1"):
        data = f"{line} # café\r\nLOCALHOST\r\n2001:DB8::1 slots=3".encode(encoding)
        assert read_hostfile(decode(data))[::2] == ("a:2", "[2001:db8::1]:3")


@pytest.mark.parametrize(
    "line",
    [
        "a slot=2",
        "a slots 2",
        "a slots=",
        "a slots=0",
        "a -2",
        "a:2 slots=3",
        "slots=2",
        "a b",
        "2",
        "@a",
        "me@",
        "me@-a",
        "-me@a",
    ],
)
def test_a_wrong_line_is_named(line):
    with refused(InvalidArgumentError, file="hosts", line=2, text=line):
        read_hostfile(f"b\n{line}", "hosts")


@pytest.mark.parametrize(
    "line",
    [
        "a:2 // c",
        "a /* c */ 2",
        "/* c # d\ne */ a:2",
        "a:2 # /* \u2028c",
        "a:2 binding=user:0,1",
        "a 2 all.q@a <NULL>",
    ],
)
def test_files_of_open_mpi_mpich_and_grid_engine(line):
    assert read_hostfile(f"{line}\nb binding=user:0,2 # */") == ("a:2", "b")
    with refused(InvalidArgumentError, line=line.count("\n") + 2):
        read_hostfile(f"{line}\r\nb /* unclosed")


def test_a_host_that_is_discovered_twice_counts_once():
    assert read_hostfile("a:4 b\na:4\nb", is_discovered=True) == ("a:4", "b")


@pytest.mark.parametrize("launcher", ["mpirun", "horovodrun", "tensorflow"])
def test_launchers_get_clean_hosts(launcher):
    output = run(
        "--json", "--launcher", launcher, "-H", "a, b: 2", "-H", "LOCALHOST", "x.py"
    ).output
    assert "a:1,b:2,localhost:1" in json.loads(output)["command"]


def test_this_host_is_known_by_its_short_name(monkeypatch):
    monkeypatch.setattr("socket.gethostname", lambda: "n1.example.org")
    assert {"n1", "n1.example.org"} <= set(local_names())


def test_users(tmp_path):
    hosts = read_hosts([f"me@corp@a:2,me@2001:DB8::1,other@LOCALHOST,{own_user()}@localhost"])
    assert hosts == ("me@corp@a:2", "me@[2001:db8::1]", "other@localhost", "localhost")
    assert ssh_command(Job(0, hosts, ("x.py",)), hosts[1], "true")[-2] == "me@2001:db8::1"

    script = tmp_path / "hosts.sh"
    script.write_text("#!/bin/sh\necho a:2 you@b:1")
    script.chmod(0o755)
    assert discover(str(script), {"me@a": 1}) == {"me@a": 2, "you@b": 1}
