"""Hosts as people type them."""

import json

import pytest

from tests.cli.test_run import run
from tests.errors import refused
from tfdist.cli.hosts import read_hostfile
from tfdist.cli.text import decode
from tfdist.errors import InvalidArgumentError


@pytest.mark.parametrize("line", ["a SLOTS=2", "a\tslots = 2", "a: 2", "a : 2", "a\xa02", "a cpu=2 max-slots=4 port=22", "a\rA"])
def test_spellings_and_encodings(line):
    for encoding in ("utf-8-sig", "utf-16", "utf-16-le", "latin-1"):
        data = f"{line} # café\r\nLOCALHOST\r\n2001:DB8::1 slots=3".encode(encoding)
        assert read_hostfile(decode(data))[::2] == ("a:2", "[2001:db8::1]:3")


@pytest.mark.parametrize("line", ["a slot=2", "a slots 2", "a slots=", "a slots=0", "a -2", "a:2 slots=3", "slots=2", "a b", "2"])
def test_a_wrong_line_is_named(line):
    with refused(InvalidArgumentError, file="hosts", line=2, text=line):
        read_hostfile(f"b\n{line}", "hosts")


@pytest.mark.parametrize("launcher", ["mpirun", "horovodrun", "tensorflow"])
def test_launchers_get_clean_hosts(launcher):
    output = run("--json", "--launcher", launcher, "-H", "a, b: 2", "-H", "LOCALHOST", "x.py").output
    assert "a:1,b:2,localhost:1" in json.loads(output)["command"]
