import json
import os
import signal
import subprocess
import sys

import psutil
import pytest
from typer.testing import CliRunner

from tests.support.cli.run import run, TFDIST
from tests.support.harness import launch_environ, skip_unless_installed
from tfdist.cli import horovodrun
from tfdist.cli.app import app
from tfdist.cli.arguments import encode_arguments
from tfdist.cli.run import inherited_environ
from tfdist.cluster.events import MARKER

SCRIPT = """
import os, sys
from tfdist.cluster.launch import read_launch
launch = read_launch(os.environ)
if launch.rank == 0:
    print("RESULT", launch.size, sys.argv[1:], flush=True)
else:
    from tfdist.cluster.events import shown_at_once
    print("of rank 1")
    with shown_at_once():
        print("Rank 1 has waited 60 s for other ranks", file=sys.stderr)
"""


def run_two_ranks(folder, launcher, *arguments):
    argv = [*TFDIST, "run", "--launcher", launcher, "-np", "2", "script.py", *arguments]
    environ = {
        name: value
        for name, value in launch_environ(folder).items()
        if not name.startswith("OMPI_")
    }
    return subprocess.run(
        argv, cwd=folder, env=environ, capture_output=True, text=True, timeout=120, check=False
    )


def test_the_command_is_shown_and_not_started():
    result = run("-np", "2", "--launcher", "mpirun", "--dry-run", "absent.py", "--epochs", "3")
    assert result.exit_code == 0
    assert "-m tfdist.cli.rank" in result.output
    assert "+absent.py +--epochs +3\n" in result.output
    assert (
        "--job=mpirun,all,25"
        in run("-np", "2", "--launcher", "mpirun", "--all-output", "--dry-run", "absent.py").output
    )


def test_a_script_without_a_strategy_is_warned_about(tmp_path):
    for text, is_warned in (
        ("import tfdist", True),
        ("import tfdist\ntfdist.distribute()", False),
        ("import horovod.keras", False),
    ):
        (tmp_path / "x.py").write_text(text)
        output = run("-np", "2", "--launcher", "mpirun", "--dry-run", str(tmp_path / "x.py")).output
        assert ("trains a separate model" in output) == is_warned


def test_json(monkeypatch):
    for name in ("TF_CPP_MIN_LOG_LEVEL", "NO_COLOR", "TTY_COMPATIBLE"):
        monkeypatch.delenv(name, raising=False)
    result = run("--json", "absent.py", "--json")
    assert result.exit_code == 0
    assert json.loads(result.output) == {
        "launcher": "none",
        "processes": 1,
        "command": [sys.executable, "absent.py", "--json"],
        "environ": {"TF_CPP_MIN_LOG_LEVEL": "1", "NO_COLOR": "1", "TTY_COMPATIBLE": "0"},
    }


def test_a_module_and_its_arguments():
    argv = [
        "--all-output",
        "--launcher",
        "horovodrun",
        "-np",
        "2",
        "-m",
        "package.train",
        "--epochs",
        "3",
    ]
    data = json.loads(run("--json", *argv).output)
    assert data["command"][-6:] == [
        "--job=horovodrun,all,25",
        *encode_arguments([sys.executable, "-m", "package.train", "--epochs", "3"]),
    ]


def test_an_endless_host_file_is_refused():
    result = run("--hostfile", "/dev/zero", "--dry-run", "x.py")
    assert result.exit_code == 2
    assert "/dev/zero" in result.output


def test_a_job_does_not_start_on_malformed_discovered_hosts(tmp_path):
    script = tmp_path / "hosts.sh"
    script.write_text("#!/bin/sh\necho a:x\n")
    script.chmod(0o755)
    options = ("--min-np", "1", "--max-np", "2", "--host-discovery-script", str(script))
    result = run(*options, "--dry-run", "x.py")
    assert result.exit_code == 2
    assert "a:x" in result.output


def test_hosts_of_a_file(tmp_path):
    (tmp_path / "hosts").write_text("a slots=2\nb slots=1\n")
    data = json.loads(
        run(
            "--launcher", "horovodrun", "--hostfile", str(tmp_path / "hosts"), "--json", "x.py"
        ).output
    )
    assert data["processes"] == 3
    assert "a:2,b:1" in data["command"]


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (("--launchr", "mpirun", "x.py"), "Received: option='--launchr'"),
        (("--launcher", "slurm", "x.py"), "must be auto or one of none, mpirun, horovodrun"),
        (("--launcher", "none", "-np", "2", "x.py"), "Received: launcher='none', np=2"),
        (("-np", "3", "-H", "a:1", "x.py"), "only 1 slots"),
        (("--min-np", "1", "--max-np", "4", "-H", "a,b", "x.py"), "only 2 slots"),
        (("-n", "2", "--launcher", "mpirun", "nowhere.py"), "There is no such script: nowhere.py"),
        (
            ("--launcher", "none", "./nowhere"),
            "./nowhere cannot be started: No such file or directory",
        ),
        (("--hostfile", os.devnull, "x.py"), "names no host"),
        (("--hostfile", os.devnull, "-H", "a", "x.py"), "either -H or --hostfile"),
        (("-np", "100000", "x.py"), "at most 1024 processes"),
        (("--grace-period", "inf", "x.py"), "grace_period=inf"),
        (("--launcher", "mpirun", "-H", "2001:db8::1", "--dry-run", "x.py"), "not support IPv6"),
        (("--hostfile", "/nowhere/hosts", "x.py"), "No such file or directory: '/nowhere/hosts'"),
    ],
)
def test_invalid_arguments(argv, message):
    result = CliRunner(env={"COLUMNS": "300"}).invoke(app, ["run", *argv])
    assert result.exit_code == 2
    assert message in " ".join(result.output.replace("│", " ").split())


@pytest.mark.slow
def test_a_script_runs_on_two_ranks(tmp_path):
    skip_unless_installed("mpi")
    (tmp_path / "script.py").write_text(SCRIPT)
    result = run_two_ranks(tmp_path, "mpirun", "--epochs", "3")
    assert result.returncode == 0, result.stderr
    assert "RESULT 2 ['--epochs', '3']" in result.stdout
    assert "Rank 1 has waited 60 s" in result.stderr
    assert "of rank 1" not in result.stderr


FAILING = """
import os, signal, sys, time
from tfdist.cluster.launch import read_launch
rank = read_launch(os.environ).rank
print("hello of rank", rank, flush=True)
if sys.argv[1] == "all":
    raise ValueError("the same on all ranks")
if rank == 0:
    time.sleep(30)
if sys.argv[1] == "killed":
    os.kill(os.getpid(), signal.SIGKILL)
raise ValueError("of rank 1")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("launcher", "how", "expected"),
    [
        (
            "mpirun",
            "one",
            ["ended with code 1. Its last output:", "hello of rank 1", "ValueError: of rank 1"],
        ),
        (
            "horovodrun",
            "one",
            ["ended with code 1. Its last output:", "hello of rank 1", "ValueError: of rank 1"],
        ),
        ("mpirun", "killed", ["was killed by SIGKILL. Its last output:", "hello of rank 1"]),
        ("mpirun", "all", ["ValueError: the same on all ranks"]),
    ],
)
def test_a_failing_rank_is_reported_once(launcher, how, expected, tmp_path):
    skip_unless_installed({"mpirun": "mpi", "horovodrun": "horovod"}[launcher])
    (tmp_path / "script.py").write_text(FAILING)
    result = run_two_ranks(tmp_path, launcher, how)
    output = result.stdout + result.stderr
    assert result.returncode not in (0, None)
    assert result.stdout in ("hello of rank 0\n", "")  # mpirun drops what it has not yet passed on
    for line in expected:
        assert output.count(line) == 1, output
    assert "prterun" not in output
    assert "Horovod detected" not in output


SLOW_TO_EXIT = """
import atexit, sys, time
# Registered first, so it runs after tfdist has told the other rank.
atexit.register(lambda: time.sleep(float(sys.argv[1]) * rank))
import tfdist
strategy = tfdist.distribute()
rank = strategy.rank

def load_vocabulary():
    raise KeyError("of rank 1")

if rank == 1:
    load_vocabulary()
time.sleep(float(sys.argv[2]))
strategy.barrier()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("launcher", "exit_s", "busy_s"),
    [
        ("mpirun", 0, 0),
        ("mpirun", 10, 0),
        ("horovodrun", 10, 0),
        ("tensorflow", 10, 0),
        ("mpirun", 0, 60),  # rank 1 aborts the job
    ],
)
def test_the_traceback_is_shown_once_however_long_its_rank_takes_to_exit(
    launcher, exit_s, busy_s, tmp_path
):
    if launcher != "tensorflow":
        skip_unless_installed({"mpirun": "mpi", "horovodrun": "horovod"}[launcher])
    (tmp_path / "script.py").write_text(SLOW_TO_EXIT)
    result = run_two_ranks(tmp_path, launcher, str(exit_s), str(busy_s))

    assert result.returncode != 0
    assert result.stderr.count("in load_vocabulary") == 1, result.stderr
    assert MARKER not in result.stderr


TALKING = """
import glob, os, pathlib, signal, time
signal.signal(signal.SIGUSR1, lambda *_: print("asked to save", flush=True))
pathlib.Path(f"{os.getpid()}.ready").touch()
while len(glob.glob("*.ready")) < 2:
    time.sleep(0.02)
print("ready", "-" * 80, "of rank 0", sep="\\n", flush=True)
for _ in range(300):
    time.sleep(0.1)
    if "TALKS" in os.environ:
        print("\\u2501" * 10_000, flush=True)
"""


def start_talking(folder, launcher="mpirun", **environ):
    (folder / "script.py").write_text(TALKING)
    inherited = {
        name: value
        for name, value in launch_environ(folder).items()
        if not name.startswith("OMPI_")
    }
    argv = [*TFDIST, "run", "--launcher", launcher, "-np", "2", "script.py"]
    process = subprocess.Popen(
        argv, cwd=folder, env=inherited | environ, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    assert [process.stdout.readline().decode().strip() for _ in range(3)] == [
        "ready",
        "-" * 80,
        "of rank 0",
    ]
    return process


@pytest.mark.slow(except_for=["tensorflow-tensorflow"])
@pytest.mark.parametrize(
    ("launcher", "harness_launcher"), [("mpirun", "mpi"), ("tensorflow", "tensorflow")]
)
def test_signals_reach_the_script(launcher, harness_launcher, tmp_path):
    skip_unless_installed(harness_launcher)
    process = start_talking(tmp_path, launcher)
    process.send_signal(signal.SIGUSR1)
    assert process.stdout.readline() == b"asked to save\n"
    # To this process alone, as a container's stop is; and so that it does not wake the main thread,
    # which happens now and then.
    os.kill(
        next(
            thread.id
            for thread in psutil.Process(process.pid).threads()
            if thread.id != process.pid
        ),
        signal.SIGINT,
    )
    process.communicate(timeout=20)
    assert process.returncode


def test_a_job_ends_when_its_output_is_closed(tmp_path):
    skip_unless_installed("mpi")
    process = start_talking(tmp_path, TALKS="1", PYTHONIOENCODING="ascii:backslashreplace")
    assert b"u2501" in process.stdout.readline()
    process.stdout.close()
    with process.stderr:
        process.stderr.read()
    assert process.wait(timeout=20)


@pytest.mark.slow
def test_mpirun_starts_where_a_killed_one_of_the_same_id_left_its_session(tmp_path):
    """Open MPI 5 says "The PMIx server's listener thread failed to start" there."""
    skip_unless_installed("mpi")
    program = (
        "import os, pathlib, sys\n"
        "left = pathlib.Path(os.environ['TMPDIR'], f'ompi.{os.getpid()}')\n"
        "left.mkdir()\n"
        "(left / f'pmix.{os.uname().nodename}.tool').write_text('stale')\n"
        "(left / f'pmix.{os.uname().nodename}.tool.{os.getpid()}').write_text('stale')\n"
        "from tfdist.cli import main\n"
        "sys.argv = ['tfdist', 'run', '--launcher', 'mpirun', '-np', '2', 'true']\n"
        "main()\n"
    )
    environ = launch_environ(tmp_path)
    result = subprocess.run(
        [sys.executable, "-c", program],
        env=environ,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert result.returncode == 0, result.stderr


@pytest.mark.slow
def test_the_command_line_starts_without_tensorflow():
    program = "import sys; import tfdist.cli.app; sys.exit('tensorflow' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True, env={**os.environ})


def test_the_nodes_of_an_allocation_are_the_hosts(monkeypatch):
    monkeypatch.setenv("SLURM_JOB_NODELIST", "n[1-2]")
    monkeypatch.setenv("SLURM_NTASKS", "4")
    monkeypatch.setenv("SLURM_TASKS_PER_NODE", "2(x2)")
    argv = ["--json", "--launcher", "horovodrun"]
    assert "n1:2,n2:2" in json.loads(run(*argv, "train.py").output)["command"]
    assert "a:1" in json.loads(run(*argv, "-H", "a", "train.py").output)["command"]


@pytest.mark.parametrize(
    ("options", "code", "is_shown"), [([], 0, False), (["--verbose"], 0, True), ([], 1, True)]
)
def test_the_command_is_shown_on_request_or_on_failure(options, code, is_shown, monkeypatch):
    monkeypatch.setitem(vars(sys.modules["tfdist.cli.run"]), "follow", lambda *_, **__: code)
    result = run("-np", "2", *options, "program")
    assert result.exit_code == code
    assert "tfdist.cli.rank" in result.output if is_shown else not result.output


def test_mpi_does_not_start_on_hosts_that_it_has_not_connected(tmp_path):
    """Each rank would be alone in `COMM_WORLD`."""
    skip_unless_installed("mpi")
    ssh = tmp_path / "ssh"
    ssh.write_text('#!/bin/sh\nfor last; do :; done\nunset MPI4PY_LIBMPI\nexec sh -c "$last"\n')
    ssh.chmod(0o755)
    environ = launch_environ(tmp_path)
    environ["PATH"] = f"{tmp_path}:{environ['PATH']}"
    argv = [*TFDIST, "run", "-H", "127.0.1.1,127.0.1.2", "-c", "from mpi4py import MPI"]
    result = subprocess.run(
        argv, cwd=tmp_path, env=environ, capture_output=True, text=True, timeout=60, check=False
    )
    assert result.returncode
    assert "pass --launcher mpirun to tfdist run: cannot open" in result.stdout + result.stderr


def launcher_environ(monkeypatch, *options):
    """Returns the environment in which `tfdist run` would start its launcher."""
    seen = {}
    monkeypatch.setattr("tfdist.cli.run.follow", lambda _, environ, *a, **k: seen.update(environ))
    monkeypatch.setattr("os.execvpe", lambda _, argv, environ: seen.update(environ))
    assert run(*options, "program").exit_code == 0
    return seen


def test_mpi_is_blocked_only_for_several_ranks_without_a_named_launcher(monkeypatch):
    hosts = ("-H", "127.0.1.1,127.0.1.2")
    assert "--launcher tensorflow" in launcher_environ(monkeypatch, *hosts)["MPI4PY_LIBMPI"]
    for options in (("--launcher", "tensorflow", *hosts), ("-H", "127.0.1.1")):
        assert "MPI4PY_LIBMPI" not in launcher_environ(monkeypatch, *options)


@pytest.mark.parametrize("size", ["1", "2"])
def test_a_job_that_a_rank_starts_may_use_mpi(size, monkeypatch):
    expected = launcher_environ(monkeypatch, "-np", size)
    outer = launcher_environ(monkeypatch, "-H", "127.0.1.1,127.0.1.2")
    for name in ("MPI4PY_LIBMPI", "OMPI_MCA_pml"):
        monkeypatch.setenv(name, outer[name])
    inner = launcher_environ(monkeypatch, "-np", size)
    for name in ("MPI4PY_LIBMPI", "OMPI_MCA_pml"):
        assert inner.get(name) == expected.get(name)
        assert name not in inherited_environ("pmix")
    monkeypatch.setenv("OMPI_MCA_pml", "ucx")
    assert launcher_environ(monkeypatch, "-np", size)["OMPI_MCA_pml"] == "ucx"


def test_horovodrun_is_refused_where_it_would_show_the_environment(monkeypatch, capsys):
    skip_unless_installed("horovod")
    monkeypatch.setenv("OMPI_MCA_plm_rsh_agent", "/etc/mpi/kubexec.sh")
    monkeypatch.setattr(sys, "argv", ["horovodrun", "-np", "1", "true"])
    monkeypatch.setattr("horovod.runner.launch.run_commandline", lambda: None)
    with pytest.raises(SystemExit, match="2"):
        horovodrun.main()
    assert "--launcher mpirun" in capsys.readouterr().err
