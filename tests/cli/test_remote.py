"""The built-in launcher's connections to hosts, with stand-ins for ssh and for the ranks."""

import sys
import time
from unittest import mock

import pytest

from tests.cli.stand_ins import host_list, measure_start, start
from tests.support.cli.signals import wait_until
from tfdist.cli.agent import EXIT_MARKER, EXIT_RECORD
from tfdist.cli.hosts import read_hosts
from tfdist.cli.remote import split_output
from tfdist.cli.start import Job
from tfdist.cli.workers import Workers

FILLS_STDOUT = """
import os, pathlib, select
os.set_blocking(1, False)
while select.select([], [1], [], 1)[1]:
    os.write(1, b"x" * select.PIPE_BUF)
pathlib.Path("full").touch()
"""


def finish(launcher):
    with launcher:
        try:
            output, _ = launcher.communicate(timeout=30)
        finally:
            launcher.kill()
    return launcher.returncode, output


def test_exit_records_are_found_wherever_the_stream_is_cut():
    records = EXIT_RECORD.pack(EXIT_MARKER, 3, -9) + EXIT_RECORD.pack(EXIT_MARKER, 10, 0)
    stream = b"no line end\0" + records + b"\0more"
    for cut in range(len(stream)):
        first, first_codes, pending = split_output(stream[:cut])
        second, second_codes, pending = split_output(pending + stream[cut:])
        assert (first + second, pending) == (b"no line end\0\0more", b"")
        assert first_codes | second_codes == {3: -9, 10: 0}


@pytest.mark.essential
def test_hosts_log_in_once_and_concurrently(tmp_path, monkeypatch):
    """No login finishes before all have begun, and the requests do not fit into a pipe."""
    monkeypatch.setenv("TF_PADDING", "x" * 10_000)
    login = "until [ $(wc -l < logins) -ge 3 ]; do sleep 0.05; done"
    measure_start(tmp_path, 3, 16, file_limits=(16, 40), login=login)
    assert (tmp_path / "logins").read_text() == "\n" * 3


def test_a_failed_login_is_repeated_only_for_a_joining_worker():
    hosts = read_hosts([host_list(1, 2)])
    workers = Workers(Job(2, hosts, ("true",), min_processes=1, max_processes=2))
    with mock.patch("tfdist.cli.workers.RemoteHost") as login:
        login.return_value.lost_code = 255
        workers._start(0)
        workers._start(1)
        assert login.call_count == 1

        workers._running.clear()
        workers._add_worker()
        assert login.call_count == 2


@pytest.mark.slow
def test_1024_ranks_start_under_a_hard_limit_of_1024_files(tmp_path):
    _, open_files = measure_start(tmp_path, 128, 8)
    assert open_files < 300


@pytest.mark.slow
def test_only_hosts_count_towards_the_file_limit(tmp_path):
    assert finish(start(tmp_path, "localhost:50", ["true"], file_limits=(40, 40))) == (0, b"")
    code, output = finish(start(tmp_path, host_list(50, 1), ["true"], file_limits=(40, 40)))
    assert code == 1
    assert b"hosts=50, limit=40" in output
    assert not (tmp_path / "logins").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("login", "program", "code"),
    [("exit 255", "true", 255), ("exit 0", "true", 255), ("", "./absent", 127)],
)
def test_a_rank_that_never_started_is_a_failure(login, program, code, tmp_path):
    assert finish(start(tmp_path, host_list(1, 2), [program], login=login))[0] == code


@pytest.mark.slow
def test_all_output_arrives(tmp_path):
    argv = ["head", "-c", "1000000", "/dev/zero"]
    launcher = start(tmp_path, host_list(1, 2), argv, login="printf welcome")
    assert finish(launcher) == (0, b"welcome" + bytes(2_000_000))


@pytest.mark.slow
def test_an_exit_is_reported_through_a_full_non_blocking_pipe(tmp_path):
    launcher = start(tmp_path, host_list(1, 1), [sys.executable, "-c", FILLS_STDOUT])
    wait_until((tmp_path / "full").exists)
    time.sleep(1)
    assert finish(launcher)[0] == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("edit", "code"), [("s/cli.agent/cli.absent/", 1), ("s|; exec /|; exec /absent/|", 127)]
)
def test_a_host_without_tfdist_or_python_is_named(edit, code, tmp_path):
    login = f'last=$(printf %s "$last" | sed "{edit}")'
    actual_code, output = finish(start(tmp_path, host_list(1, 2), ["true"], login=login))
    assert actual_code == code
    assert output.count(b"cannot be started on 127.0.1.1") == 1


@pytest.mark.slow
def test_local_ranks_see_no_key_press(tmp_path):
    script = "import select; assert not select.select([0], [], [], 0.2)[0]"
    assert finish(start(tmp_path, "localhost:2", [sys.executable, "-c", script])) == (0, b"")
