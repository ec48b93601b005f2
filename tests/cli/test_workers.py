"""The built-in launcher; ssh is a fake that runs its command on this machine."""

import contextlib
import json
import os
import pathlib
import signal
import socket
import subprocess
import sys
import time

import keras
import psutil
import pytest

from tests.support.forked import forked
from tests.support.harness import launch_environ, ROOT
from tfdist.cli.remote import agent_command
from tfdist.cli.start import Job
from tfdist.cli.workers import _rank_hosts, peer_names, rank_command, Workers
from tfdist.cluster.launch import FAILED_AFTER

ARGV = ("python", "train.py", "--name", "two words; $HOME")
SCRIPT = """
import json, os, pathlib, sys, time
rank = json.loads(os.environ["TF_CONFIG"])["task"]["index"]
pathlib.Path(f"{rank}.pid").write_text(str(os.getpid()))
seen = os.environ.get("TF_SEED"), *os.environ.get("TFDIST_KEY").split()
sys.stdout.write(f"{rank} {sys.argv[1:]} {seen}\\n")  # at once, also where nothing is buffered
sys.stdout.flush()
if sys.argv[1] == "fail" and rank == 1:
    sys.exit(3)
time.sleep(0 if sys.argv[1] == "end" else 60)
"""


def start(folder, *argv, hosts=()):
    (folder / "script.py").write_text(SCRIPT)
    ssh = folder / "ssh"
    ssh.write_text(
        "#!/bin/sh\n"
        "for word; do last=$word; done\n"
        'cd / && exec env -u TF_SEED -u TFDIST_KEY sh -c "$last"\n'
    )
    ssh.chmod(0o755)
    environ = os.environ | {
        "PATH": f"{folder}:{os.environ['PATH']}",
        "PYTHONPATH": str(ROOT),
        "TF_SEED": "a b",
        "TFDIST_KEY": "a-secret\n",
    }
    command = [
        sys.executable,
        "-m",
        "tfdist.cli.workers",
        "-np",
        "2",
        *hosts,
        sys.executable,
        "script.py",
        *argv,
    ]
    return subprocess.Popen(
        command,
        cwd=folder,
        env=environ,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


@pytest.mark.slow
def test_a_job_that_was_given_no_key_has_one_of_its_own(tmp_path):
    """Else anybody who reaches its ports could join it, and send what runs as code."""
    environ = {
        name: value for name, value in launch_environ(tmp_path).items() if name != "TFDIST_KEY"
    }
    command = [
        sys.executable,
        "-m",
        "tfdist.cli.workers",
        "-np",
        "2",
        "sh",
        "-c",
        "echo $TFDIST_KEY",
    ]
    jobs = [
        subprocess.run(
            command, env=environ, capture_output=True, text=True, check=True
        ).stdout.split()
        for _ in range(2)
    ]
    assert [len(set(keys)) for keys in jobs] == [1, 1]
    assert jobs[0] != jobs[1]


def pids(folder):
    """The process ids of both ranks, once they run."""
    files = [folder / f"{rank}.pid" for rank in range(2)]
    while not all(file.exists() and file.read_text() for file in files):
        time.sleep(0.02)
    return [int(file.read_text()) for file in files]


def have_ended(processes):
    left = []
    for pid in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            left.append(psutil.Process(pid))
    return not psutil.wait_procs(left, timeout=10)[1]


@pytest.fixture
def ssh_config(monkeypatch, tmp_path):
    """Replaces ssh by a program that only prints the settings of a few aliases."""
    ssh = tmp_path / "ssh"
    ssh.write_text(
        '#!/bin/sh\n[ "$1" = -G ] || exit 1\necho user me\ncase "$*" in\n'
        '*" me@gpu1 "*) echo hostname 10.0.0.1;;\n'
        '*" gpu2 "*) echo hostname 2001:db8::2;;\n'
        '*" tunnel "*) echo hostname localhost;;\n'
        "*) exit 255;;\nesac\n"
    )
    ssh.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))


def test_peers_get_the_address_behind_an_ssh_alias(ssh_config):
    hosts = ("me@gpu1", "gpu2", "tunnel", "unknown")
    names = peer_names(Job(0, hosts, ARGV), hosts)
    assert names == ["10.0.0.1", "[2001:db8::2]", "tunnel", "unknown"]


def test_each_rank_knows_the_addresses_as_others_see_them(monkeypatch, ssh_config):
    monkeypatch.setattr("socket.gethostname", lambda: "a")
    job = Job(0, ("localhost:2", "me@b"), ARGV, ssh_port=22)
    starts = [rank_command(job, _rank_hosts(job), [1, 2, 3], rank) for rank in range(3)]
    assert [argv for argv, _ in starts] == [list(ARGV)] * 3
    config = json.loads(starts[1][1]["TF_CONFIG"])
    assert config == {
        "cluster": {"worker": ["a:1", "a:2", "b:3"]},
        "task": {"type": "worker", "index": 1},
    }
    login = agent_command(job, "me@b")
    assert login[:3] == ["ssh", "-o", "BatchMode=yes"]
    assert login[-4:-1] == ["-p", "22", "me@b"]


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [(), ("-H", "b,c")], ids=["here", "ssh"])
def test_arguments_environment_and_exit_codes(hosts, tmp_path):
    process = start(tmp_path, "end", "two words; $HOME", hosts=hosts)
    output, _ = process.communicate(timeout=30)
    assert process.returncode == 0, output
    assert sorted(output.splitlines()) == [
        f"{rank} ['end', 'two words; $HOME'] ('a b', 'a-secret')" for rank in range(2)
    ]

    process = start(tmp_path, "fail", hosts=hosts)
    process.communicate(timeout=30)
    assert process.returncode == 3
    assert have_ended(pids(tmp_path))


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [(), ("-H", "b,c")], ids=["here", "ssh"])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_no_rank_outlives_its_launcher(number, hosts, tmp_path):
    process = start(tmp_path, "wait", hosts=hosts)
    ranks = pids(tmp_path)
    process.send_signal(number)
    process.communicate(timeout=30)
    assert process.returncode in (128 + number, -number)
    assert have_ended(ranks)


def test_the_folder_may_be_absent_elsewhere():
    argv = agent_command(Job(1, ("b",), ARGV), "b")
    assert subprocess.run(["sh", "-n", "-c", argv[-1]], check=False).returncode == 0
    assert str(pathlib.Path.cwd()) in argv[-1]


def test_peer_names(ssh_config):
    own = socket.gethostname()
    assert peer_names(Job(2, (), ARGV), ["localhost", own]) == ["127.0.0.1"] * 2
    assert peer_names(Job(2, (), ARGV), ["localhost", "b"]) == [own, "b"]
    may_span_hosts = Job(1, (), ARGV, min_processes=1, max_processes=2, host_script="./hosts.sh")
    assert peer_names(may_span_hosts, ["localhost"]) == [own]


ELASTIC = """
import json, os, pathlib, socket, sys, time
config = json.loads(os.environ["TF_CONFIG"])
rank = config["task"]["index"]
if rank == 0:
    sys.exit(3)
if rank == 1:
    host, port = config["cluster"]["worker"][1].split(":")
    server = socket.create_server((host, int(port)))
    while not pathlib.Path("joined").exists():
        time.sleep(0.05)
else:
    pathlib.Path("joined").write_text(os.environ["TFDIST_JOIN"])
"""


@pytest.mark.slow
def test_a_worker_joins_even_when_rank_0_is_lost(tmp_path):
    (tmp_path / "script.py").write_text(ELASTIC)
    command = [
        sys.executable,
        "-m",
        "tfdist.cli.workers",
        "-np",
        "2",
        "--min-np",
        "1",
        "--max-np",
        "2",
        sys.executable,
        "script.py",
    ]
    done = subprocess.run(
        command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(ROOT)}, timeout=40, check=False
    )
    assert done.returncode == 0
    assert (tmp_path / "joined").read_text() == "1"


NOBODY = """
import json, os, pathlib, socket, sys, time
config = json.loads(os.environ["TF_CONFIG"])
rank = config["task"]["index"]
pathlib.Path(f"started{rank}").touch()
if rank > 0:
    time.sleep(60 if sys.argv[1] == "0" else 0.3)
    sys.exit(69)
server = socket.create_server(("127.0.0.1", int(config["cluster"]["worker"][0].rpartition(":")[2])))
while not pathlib.Path("started2").exists():
    time.sleep(0.05)
sys.exit(int(sys.argv[1]))
"""


@pytest.mark.slow
@pytest.mark.parametrize("code", [0, 3])
def test_no_workers_are_added_once_the_job_has_ended(code, tmp_path):
    """Workers that are still starting are not waited for either."""
    (tmp_path / "script.py").write_text(NOBODY)
    launch = (
        "import sys; from tfdist.cli import host_pool, workers; host_pool.COOLDOWN_S = 0; "
        "sys.exit(workers.main())"
    )
    command = [
        sys.executable,
        "-c",
        launch,
        "-np",
        "1",
        "--min-np",
        "1",
        "--max-np",
        "3",
        sys.executable,
        "script.py",
        str(code),
    ]
    done = subprocess.run(
        command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(ROOT)}, timeout=20, check=False
    )
    assert done.returncode == code
    assert len(list(tmp_path.glob("started*"))) < 9


@pytest.mark.slow
@pytest.mark.skipif(keras.__version__ < "3", reason="elastic training needs Keras 3")
@pytest.mark.parametrize(
    ("error", "before"),
    [("OSError", ()), ("SystemExit", (sys.executable, "-m", "tfdist.cli.rank"))],
)
def test_a_model_that_was_not_saved_is_no_success(error, before, tmp_path):
    """An elastic job survives a lost rank, but after training only the chief saves.

    It may evaluate alone first.
    """
    script = f"""
import keras, numpy as np, tfdist
strategy = tfdist.distribute()
model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
model.compile("sgd", "mse")
model.fit(np.ones((8, 4)), np.ones(8), batch_size=4, verbose=0)
if strategy.is_chief:
    model.evaluate(np.ones((8, 4)), np.ones(8), verbose=0)
    raise {error}("No space left on device")
"""
    (tmp_path / "train.py").write_text(forked(script))
    command = [
        sys.executable,
        "-m",
        "tfdist.cli.workers",
        "-np",
        "2",
        "--min-np",
        "2",
        *before,
        sys.executable,
        "train.py",
    ]
    done = subprocess.run(
        command,
        cwd=tmp_path,
        env=launch_environ(tmp_path),
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert "No space left" in done.stderr
    assert done.returncode == FAILED_AFTER
    assert not list(tmp_path.glob("tfdist-*"))


def test_a_new_worker_gets_the_slot_of_the_one_that_it_replaces():
    workers = Workers(Job(2, (), ("train.py",), min_processes=1, max_processes=3))
    assert workers._take_slot(0) == "0/3"
    workers._running = {"first": 0}
    assert workers._take_slot(1) == "1/3"
    workers._running = {"second": 1}
    workers._hosts = ["localhost"] * 3
    assert workers._take_slot(2) == "0/3"


@pytest.mark.slow
def test_a_preemption_that_the_job_has_survived_does_not_hide_a_later_failure():
    launch = (
        "import sys; from tfdist.cli import workers; workers._SURVIVED_S = 0; "
        "sys.exit(workers.main())"
    )
    script = 'case $TF_CONFIG in *"0}}") exit 75;; esac; sleep 1; exit 3'
    command = [sys.executable, "-c", launch, "-np", "2", "--min-np", "1", "sh", "-c", script]
    assert subprocess.run(command, timeout=60, check=False).returncode == 3
