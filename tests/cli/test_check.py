import json
import os
import re
import shutil
import subprocess
import sys
import types

import pytest
from typer.testing import CliRunner

from tests.support.cli.findings import answer, facts
from tests.support.forked import forked
from tests.support.harness import launch_environ, skip_unless_installed
from tfdist.cli import check as check_module
from tfdist.cli.app import app
from tfdist.cli.facts import Facts, read_packages, read_result, Trial, try_launcher
from tfdist.cli.probe import probe, read_interfaces, RESULT_PREFIX
from tfdist.cli.start import Job
from tfdist.cluster.launch import KEY
from tfdist.comm.backends.communicator import create_communicator


@pytest.fixture
def clean_environ(monkeypatch, tmp_path):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    for name in os.environ:
        if name.startswith(("OMPI_", "PMIX_", "HOROVOD_")):
            monkeypatch.delenv(name)


@pytest.mark.slow
@pytest.mark.parametrize(("launcher", "backend"), [("mpirun", "mpi"), ("horovodrun", "horovod")])
def test_each_backend_is_tried(launcher, backend, clean_environ, tmp_path):
    skip_unless_installed(backend)
    script = tmp_path / "probe.py"
    script.write_text(forked("from tfdist.cli.probe import main; main()"))
    trial = try_launcher(launcher, Job(2, (), (str(script),)), 120)
    assert not trial.error
    assert (trial.found["engine"], trial.found["ranks"], trial.found["sum_is_right"]) == (
        backend,
        2,
        True,
    )
    assert trial.found["bytes_per_s"] == pytest.approx(
        trial.found["sum_bytes"] / trial.found["sum_s"]
    )
    assert trial.found["sums_by"].startswith(("Open MPI", "Gloo"))


@pytest.mark.slow(except_for=["argv2-60-no answer"])
@pytest.mark.parametrize(
    ("argv", "timeout_s", "error"),
    [
        (
            ("-c", "import nothing_of_this_name"),
            60,
            "ModuleNotFoundError: No module named 'nothing_of_this_name'",
        ),
        (("-c", "import time; time.sleep(60)"), 2, "after 2 s"),
        (("-c", "print('no answer')"), 60, "no answer"),
    ],
)
def test_a_failed_trial_reports_its_error(argv, timeout_s, error, clean_environ):
    skip_unless_installed("mpi")
    assert error in try_launcher("mpirun", Job(2, (), argv), timeout_s).error


@pytest.mark.parametrize(("launcher", "is_given"), [("horovodrun", False), ("mpirun", True)])
def test_the_key_is_not_exposed_to_other_users(launcher, is_given, monkeypatch):
    """These launchers do not encrypt their connections."""
    has_key = []

    def start(argv, env, **_):
        assert env.get(KEY) != "secret"
        has_key.append(KEY in env)
        raise InterruptedError

    monkeypatch.setenv(KEY, "secret")
    monkeypatch.setattr(subprocess, "Popen", start)
    with pytest.raises(InterruptedError):
        try_launcher(launcher, Job(2, (), ("x.py",)), 1)
    assert has_key == [is_given]


@pytest.mark.parametrize("launcher", ["horovodrun", "mpirun", "tensorflow"])
def test_unencrypted_trials_between_hosts_get_only_paths_and_devices(launcher, monkeypatch):
    private = {"TF_TOKEN", "KERAS_TOKEN", "TFDIST_TOKEN", "HF_TOKEN"}
    needed = {"PYTHONPATH", "LD_LIBRARY_PATH", "CUDA_VISIBLE_DEVICES", "SSH_AUTH_SOCK"}

    def start(argv, env, **_):
        assert needed <= set(env)
        assert private & {*env, *argv} == (private if launcher == "tensorflow" else set())
        raise InterruptedError

    for name in private | needed:
        monkeypatch.setenv(name, "value")
    monkeypatch.setattr(subprocess, "Popen", start)
    with pytest.raises(InterruptedError):
        try_launcher(launcher, Job(0, ("a", "b"), ("x.py",)), 1)


def test_one_rank_alone():
    report = probe(create_communicator("local"))
    assert (report["ranks"], report["sum_is_right"], report["sums_by"], report["bytes_per_s"]) == (
        1,
        True,
        "nothing",
        0,
    )


def test_tcp_has_the_name_that_earlier_releases_reported(monkeypatch):
    communicator = create_communicator("local")
    monkeypatch.setattr(communicator.backend, "name", "tcp")
    report = probe(communicator)
    assert (report["engine"], report["sums_by"]) == ("tensorflow", "TCP")


def test_a_wrong_all_reduce_is_detected(monkeypatch):
    communicator = create_communicator("local")
    monkeypatch.setattr(
        communicator.backend,
        "all_reduce",
        lambda tensors, name: [tensor + 1e-3 for tensor in tensors],
    )
    assert not probe(communicator)["sum_is_right"]


@pytest.mark.slow
@pytest.mark.horovod
@pytest.mark.system
def test_a_host_whose_name_has_no_address(tmp_path):
    """In a namespace with a name of its own; Gloo would end with SIGSEGV there."""
    skip_unless_installed("horovod")
    if os.geteuid() != 0 or shutil.which("unshare") is None:
        pytest.skip("a private host name needs root and unshare")
    program = forked("from tfdist.comm.backends.horovod.backend import connect; connect(None)")
    argv = [
        "unshare",
        "--uts",
        "sh",
        "-c",
        'hostname no-such-name; exec "$@"',
        "sh",
        sys.executable,
        "-c",
        program,
    ]
    environ = launch_environ(tmp_path) | {"HOROVOD_CONTROLLER": "gloo"}
    result = subprocess.run(
        argv, env=environ, capture_output=True, text=True, timeout=100, check=False
    )
    assert result.returncode == 1
    assert re.search("Error: .*Gloo.*/etc/hosts.*no-such-name", result.stderr), result.stderr


def test_the_result_is_found_among_other_output():
    assert read_result(f'warning\n[0]<stdout>: {RESULT_PREFIX}{{"ranks": 2}}\nbye') == {"ranks": 2}
    assert read_result("nothing") is None


def test_interfaces(monkeypatch):
    stats = {
        name: types.SimpleNamespace(isup=is_up, mtu=mtu, speed=speed)
        for name, is_up, mtu, speed in (
            ("lo", True, 65536, 0),
            ("v0", True, 1500, 0),
            ("eth0", True, 9000, 10000),
            ("eth1", False, 1500, 1),
        )
    }
    monkeypatch.setattr("psutil.net_if_stats", lambda: stats)
    assert read_interfaces() == [
        {"name": "eth0", "mtu_bytes": 9000, "rate_mbit": 10000},
        {"name": "v0", "mtu_bytes": 1500, "rate_mbit": 0},
    ]


def test_packages_are_found_under_the_name_of_any_wheel():
    packages = read_packages()
    assert {"tfdist", "tensorflow", "keras", "numpy"} <= set(packages)
    assert Facts("3.11", packages, {}).has("tensorflow", "2.")


def show(monkeypatch, collected, *argv):
    monkeypatch.setattr(check_module, "collect", lambda *_: collected)
    return CliRunner(env={"COLUMNS": "200"}).invoke(app, ["check", *argv])


@pytest.mark.horovod
def test_the_report_fits_on_one_screen(monkeypatch):
    result = show(monkeypatch, facts(trials=(Trial("mpirun", 1.0, full_answer()),)))
    assert result.exit_code == 1  # Horovod is installed, and was not tried
    assert len(result.output.splitlines()) <= 24
    for part in (
        "stack",
        "current: Python 3.11.7",
        "eth0 MTU 1500 1 Gbit/s",
        "2 ranks on a, b is correct",
        "failure",
        "note",
    ):
        assert part in result.output, part


def full_answer():
    return answer("Open MPI", {"a": [], "b": []}) | {"ranks": 2, "sum_bytes": 8e6, "sum_s": 0.01}


@pytest.mark.slow
def test_json_and_the_exit_code(monkeypatch):
    good = facts(
        trials=(Trial("mpirun", 1.0, full_answer()), Trial("horovodrun", 1.0, full_answer()))
    )
    result = show(monkeypatch, good, "--json")
    assert result.exit_code == 0
    data = json.loads(result.stdout)
    assert data["stack"] == "current"
    assert data["trials"][0]["found"]["hosts"] == {"a": [], "b": []}
    assert {finding["level"] for finding in data["findings"]} == {"note"}


def test_wrong_hosts():
    result = CliRunner().invoke(app, ["check", "-H", "a:x"])
    assert result.exit_code == 2
