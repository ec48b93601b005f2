"""Signals and the grace period under each launcher; ssh is a fake that runs its command on this
machine.
"""

import contextlib
import signal
import subprocess
from unittest import mock

import psutil
import pytest

from tests.support.cli.run import TFDIST
from tests.support.cli.signals import is_alive, JOBS, logs, wait_until
from tests.support.harness import launch_environ, skip_unless_installed
from tfdist.cli.follow import _signal_ranks
from tfdist.cli.output import Output
from tfdist.cli.start import Job
from tfdist.cluster.events import Event, Kind

SCRIPT = """
import os, pathlib, signal, sys, time
from tfdist.cluster.launch import read_launch
rank = read_launch(os.environ).rank
if "TFDIST_MIN_NP" in os.environ:
    from mpi4py import MPI  # mpirun tolerates only the loss of a rank that has initialized it
log = open(f"{rank}.log", "w", buffering=1)
def terminate(*_):
    print("TERM", file=log)
    if rank == 0:
        sys.exit(7)
    time.sleep(1.5)
    print("alive", file=log)
signal.signal(signal.SIGTERM, terminate)
signal.signal(signal.SIGUSR1, lambda *_: print("USR1", file=log))
print(os.getpid(), file=log)
time.sleep(90)
"""


@pytest.fixture(params=JOBS)
def job(request, tmp_path):
    skip_unless_installed(request.param.partition("-")[0])
    (tmp_path / "script.py").write_text(SCRIPT)
    (tmp_path / "ssh").write_text('#!/bin/sh\nfor word; do last=$word; done\nexec sh -c "$last"\n')
    (tmp_path / "ssh").chmod(0o755)
    environ = launch_environ(tmp_path)
    environ["PATH"] = f"{tmp_path}:{environ['PATH']}"
    argv = [
        *TFDIST,
        "run",
        "-np",
        "2",
        "--grace-period",
        "3",
        "--launcher",
        *JOBS[request.param].split(),
        "script.py",
    ]
    ranks = []
    with subprocess.Popen(argv, cwd=tmp_path, env=environ) as process:
        try:
            wait_until(lambda: sum(map(len, logs(tmp_path))) == 2 or process.poll() is not None)
            ranks = [psutil.Process(int(log[0])) for log in logs(tmp_path)]
            yield process, ranks
        finally:
            for member in (process, *ranks):
                with contextlib.suppress(psutil.NoSuchProcess):
                    member.kill()


@pytest.mark.slow
def test_each_rank_gets_a_signal_once_and_has_the_grace_period(job, tmp_path):
    process, ranks = job
    process.send_signal(signal.SIGUSR1)
    wait_until(lambda: all("USR1" in log for log in logs(tmp_path)))
    process.terminate()
    wait_until(lambda: all("TERM" in log for log in logs(tmp_path)))
    process.terminate()
    assert process.wait(30) == (143 if "--min-np" in process.args else 7)
    assert [log[1:] for log in logs(tmp_path)] == [["USR1", "TERM"], ["USR1", "TERM", "alive"]]
    wait_until(lambda: not any(map(is_alive, ranks)))


@pytest.mark.slow(except_for=["tensorflow-ssh-tfdist"])
@pytest.mark.parametrize("victim", ["tfdist", "launcher"])
def test_a_stopped_rank_does_not_outlive_a_killed_launcher(job, victim):
    process, ranks = job
    ranks[1].suspend()
    (process if victim == "tfdist" else psutil.Process(process.pid).children()[0]).kill()
    wait_until(lambda: not any(map(is_alive, ranks)))


def test_horovods_remote_ranks_are_signalled_by_ssh():
    ranks = Output("horovodrun", keeps_prefixes=True)
    events = [
        Event(Kind.STARTED, 0, pid=100, host="b.test", address="b"),
        Event(Kind.STARTED, 1, pid=101, host="b.test", address="b"),
        Event(Kind.EXITED, 0),
    ]
    assert not any(ranks.take(f"[{event.rank}]<stderr>:{event.encode()}") for event in events)
    with mock.patch("subprocess.run") as run:
        _signal_ranks(
            None, signal.SIGUSR1, "horovodrun", Job(2, ("b",), ("x.py",), ssh_port=2222), ranks
        )
        wait_until(lambda: run.call_args)
    assert run.call_args.args[0][-4:] == ["-p", "2222", "b", "kill -s USR1 101"]
