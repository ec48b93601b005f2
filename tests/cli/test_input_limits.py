"""The limits of host lists and of the files that `tfdist plan` reads."""

import json
import math
import os
import pathlib
import re
import subprocess

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.cli.plan import NETWORK
from tests.support.errors import refused
from tests.support.json_values import JSON_VALUES, with_one_change
from tfdist.cli import hosts
from tfdist.cli.hosts import load_hostfile, read_hostfile, read_hosts, run_discovery_script
from tfdist.cli.sources import gradients, network
from tfdist.errors import InvalidArgumentError

SEEDED = settings(derandomize=True, deadline=None, max_examples=200)
_PIECES = [
    *"ab12:,=#@[]%$(;-/* \t\r\n",
    "slots",
    "//",
    "/*",
    "*/",
    "fe80::1",
    "binding",
    "\xa0",
    "²",
]
_FORMS = [
    "{}:{}",
    "{} {}",
    "{} slots={}",
    "\t{}  SLOTS = {} # x",
    "{} /* a\nb */",
    "{} cpu={} // y",
]


def write_script(folder, commands):
    script = folder / "hosts.sh"
    script.write_text(f"#!/bin/sh\n{commands}\n")
    script.chmod(0o755)
    return str(script)


@given(
    st.dictionaries(
        st.from_regex(r"node[a-z0-9.-]{0,8}", fullmatch=True),
        st.tuples(st.integers(1, 999), st.sampled_from(_FORMS)),
        max_size=5,
    ),
    st.sampled_from(["\n", "\r\n", "\r", "\n\n"]),
)
@SEEDED
def test_hosts_are_read_as_they_were_written(written, line_break):
    text = line_break.join(form.format(name, slots) for name, (slots, form) in written.items())
    assert read_hostfile(text) == tuple(
        f"{name}:{slots}" if form.count("{}") == 2 else name
        for name, (slots, form) in written.items()
    )


@given(st.lists(st.sampled_from(_PIECES), max_size=10).map("".join))
@SEEDED
def test_any_text_is_refused_or_gives_hosts_without_shell_syntax(text):
    for read in (
        read_hostfile,
        lambda text: read_hostfile(text, is_discovered=True),
        lambda text: read_hosts([text]),
    ):
        try:
            found = read(text)
        except InvalidArgumentError:
            continue
        assert all(re.fullmatch(r"[\w\[][\w.:@+%\[\]-]*", host) for host in found)
        assert read_hosts(found) == found


@pytest.mark.parametrize(
    "line",
    ["ssh://a", "ssh:///a", "ssh://", "a//b", "[fe80::1%$(id)]:1", "fe80::1%`id`", "[::1%;id]"],
)
def test_urls_and_shell_syntax_are_no_hosts(line):
    with refused(InvalidArgumentError, line=1, text=line):
        read_hostfile(f"{line}\nb\n")
    with refused(InvalidArgumentError, host=line):
        read_hosts([line])


def test_zones_and_slashes_that_are_meant():
    text = "[fe80::1%eth0.7]:2\n// c\na:2// c\nb //c\nc url=http://x slots=3"
    assert read_hostfile(text) == ("[fe80::1%eth0.7]:2", "a:2", "b", "c:3")


@pytest.mark.parametrize(
    ("piece", "times", "limit"),
    [
        (" ", hosts.MAX_BYTES + 1, hosts.MAX_BYTES),
        ("a,", hosts.MAX_WORDS + 1, hosts.MAX_WORDS),
        ("#\n", hosts.MAX_WORDS + 1, hosts.MAX_WORDS),
        ("1", hosts.MAX_WORD_CHARACTERS + 1, hosts.MAX_WORD_CHARACTERS),
    ],
)
def test_oversized_lists_of_hosts_are_refused(piece, times, limit):
    with refused(InvalidArgumentError, source="hosts", limit=limit):
        read_hostfile(piece * times, "hosts")
    with refused(InvalidArgumentError, source="-H", limit=limit):
        read_hosts([piece * times])


def test_long_runs_within_the_limits_are_read():
    """A pattern that backtracks over these would take hours."""
    spaces = " " * 2**22
    assert read_hostfile(f"a{spaces}slots{spaces}={spaces}2") == ("a:2",)
    assert read_hosts([f"a{spaces}2"]) == ("a:2",)
    with refused(InvalidArgumentError, line=1) as caught:
        read_hostfile(f"a{spaces}b")
    assert len(str(caught.value)) < 400
    with refused(InvalidArgumentError, line=2):
        read_hostfile("a\n" + "/* " * 400_000)


def test_an_endless_file_is_refused():
    endless = pathlib.Path("/dev/zero")
    with refused(InvalidArgumentError, limit=hosts.MAX_BYTES):
        load_hostfile(endless)
    with refused(InvalidArgumentError, network=str(endless)) as caught:
        network.read_network(endless)
    assert caught.value.__cause__.received["limit"] == network.MAX_BYTES


def test_a_discovery_script_that_never_stops_printing_is_ended(tmp_path):
    script = write_script(tmp_path, f"echo $$ > {tmp_path}/pid; exec yes a")
    with refused(InvalidArgumentError, limit=hosts.MAX_BYTES):
        run_discovery_script(script, 60)
    with pytest.raises(ProcessLookupError):
        os.kill(int((tmp_path / "pid").read_text()), 0)


def test_a_discovery_script_gives_hosts_or_fails(tmp_path):
    assert run_discovery_script(write_script(tmp_path, "echo a:2 b; echo c >&2"), 60) == (
        "a:2",
        "b",
    )
    with pytest.raises(subprocess.CalledProcessError):
        run_discovery_script(write_script(tmp_path, "echo a; exit 3"), 60)
    for commands in ("exec sleep 60", "exec sleep 60 >&-"):
        with pytest.raises(subprocess.TimeoutExpired):
            run_discovery_script(write_script(tmp_path, commands), 0.1)


@pytest.fixture(scope="module")
def json_file(tmp_path_factory):
    return tmp_path_factory.mktemp("plan") / "input.json"


@given(JSON_VALUES | with_one_change({**NETWORK, "remark": "x", "exchange_s": 0.1}))
@SEEDED
def test_any_network_profile_is_refused_or_usable(json_file, values):
    json_file.write_text(json.dumps(values))
    try:
        estimate = network.read_network(json_file)
    except InvalidArgumentError:
        return
    assert isinstance(estimate.remark, str)
    assert estimate.network.to_dict()["across"] == values["across"]
    for link in (estimate.network.inside, estimate.network.across):
        assert 0 < link.bytes_per_s < math.inf
        assert 0 <= link.latency_s < math.inf


@given(JSON_VALUES | with_one_change([400, 8, 4000]))
@SEEDED
def test_any_list_of_sizes_is_refused_or_usable(json_file, sizes):
    json_file.write_text(json.dumps(sizes))
    try:
        shapes = gradients.gradient_shapes(str(json_file))
    except InvalidArgumentError:
        return
    assert len(shapes) == len(sizes) > 0
    assert all(0 <= length < 2**61 for (length,) in shapes)


@pytest.mark.parametrize(
    ("piece", "times", "ending", "limit"),
    [
        pytest.param("[", 50_000, "]" * 50_001, 100, id="nested"),
        (" ", gradients.MAX_BYTES, "4]", gradients.MAX_BYTES),
        ("4,", gradients.MAX_GRADIENTS, "4]", gradients.MAX_GRADIENTS),
    ],
)
def test_oversized_files_of_a_plan_are_refused(json_file, piece, times, ending, limit):
    json_file.write_text(f"[{piece * times}{ending}")
    with refused(InvalidArgumentError, model=str(json_file)) as caught:
        gradients.gradient_shapes(str(json_file))
    assert caught.value.__cause__.received["limit"] == limit
    with refused(InvalidArgumentError, network=str(json_file)):
        network.read_network(json_file)
