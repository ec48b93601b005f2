"""Ctrl-C at a terminal under each launcher; ssh is a fake that runs its command on this machine."""

import contextlib
import fcntl
import os
import signal
import subprocess
import sys
import termios
import time

import psutil
import pytest

from tests.support.cli.run import TFDIST
from tests.support.cli.signals import is_alive, JOBS, logs, wait_until
from tests.support.harness import launch_environ, skip_elastic_on_keras_2, skip_unless_installed
from tests.support.preemption.jobs import started

SCRIPT = """
import os, sys, time
from tfdist.cluster.launch import read_launch
rank = read_launch(os.environ).rank
if "TFDIST_MIN_NP" in os.environ:
    from mpi4py import MPI
log = open(f"{rank}.log", "w", buffering=1)
try:
    print(os.getpid(), file=log)
    time.sleep(90)
except KeyboardInterrupt:
    print("interrupted", file=log)
    if sys.argv[1] == "one-saves" and rank == 1:
        raise
    time.sleep({"all-save": 2, "one-saves": 4, "twice": 90}[sys.argv[1]])
    print("saved", file=log)
"""
TRAINING = """
signal.signal(signal.SIGINT, signal.default_int_handler)
model = create()
data = tf.data.Dataset.from_tensors((x, x[:, :1])).repeat()
try:
    ready = at(5, [0], pathlib.Path("ready").touch)
    model.fit(data, steps_per_epoch=10**8, verbose=0, callbacks=[ready])
except KeyboardInterrupt:
    if rank == 0:
        model.save("model.keras")
    if not CATCHES:
        raise
"""

pytestmark = pytest.mark.slow


@contextlib.contextmanager
def at_terminal(options, behavior, folder, program=("script.py",)):
    """Starts a job with a controlling terminal; yields it, and a function that presses Ctrl-C."""
    (folder / "script.py").write_text(SCRIPT)
    (folder / "ssh").write_text('#!/bin/sh\nfor word; do last=$word; done\nexec sh -c "$last"\n')
    (folder / "ssh").chmod(0o755)
    environ = launch_environ(folder)
    environ["PATH"] = f"{folder}:{environ['PATH']}"
    keyboard, terminal = os.openpty()
    with subprocess.Popen(
        [*TFDIST, "run", "-np", "2", "--launcher", *options.split(), *program, behavior],
        cwd=folder,
        env=environ,
        stdin=terminal,
        start_new_session=True,
        preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
    ) as job:
        try:
            wait_until(lambda: sum(map(len, logs(folder))) == 2)
            yield job, lambda: os.write(keyboard, b"\x03")
        finally:
            job.kill()
            os.close(keyboard)
            os.close(terminal)


@pytest.mark.parametrize("name", JOBS)
@pytest.mark.parametrize(
    ("behavior", "code", "have_saved"),
    [
        ("all-save", 0, [True, True]),
        ("one-saves", 130, [True, False]),
        ("twice", 130, [False, False]),
    ],
    ids=["all-save", "one-saves", "twice"],
)
def test_ctrl_c(name, behavior, code, have_saved, tmp_path):
    skip_unless_installed(name.partition("-")[0])
    with at_terminal(JOBS[name], behavior, tmp_path) as (job, press_ctrl_c):
        ranks = [psutil.Process(int(log[0])) for log in logs(tmp_path)]
        press_ctrl_c()
        wait_until(lambda: all("interrupted" in log for log in logs(tmp_path)))
        if behavior == "twice":
            time.sleep(0.3)
            press_ctrl_c()
            assert not psutil.wait_procs(ranks, timeout=3)[1]
        job.wait(20)
    assert ["saved" in log for log in logs(tmp_path)] == have_saved
    # Without a `fit`, nothing shows how the ranks of an elastic mpirun have ended.
    assert job.returncode == (130 if name == "mpi-elastic" else code)
    assert not any(map(is_alive, ranks))


@pytest.mark.parametrize(
    ("name", "shell", "line", "behavior", "code"),
    [
        ("mpi", "bash", "{}", "all-save", 0),
        ("mpi-elastic", "dash", "{}", "all-save", 130),
        ("horovod", "bash", "{}", "all-save", 0),
        ("tensorflow-ssh", "bash", "bash -c '{}; echo done' | tee -a output", "all-save", 0),
        ("tensorflow", "dash", "({}; true)", "all-save", 130),
        ("tensorflow", "dash", "({}; true)", "twice", 130),
    ],
    ids=["mpi", "mpi-elastic", "horovod", "nested-with-tee", "subshell", "twice"],
)
def test_a_shell_script_needs_no_exec(name, shell, line, behavior, code, tmp_path):
    skip_unless_installed(name.partition("-")[0])
    python = f"{sys.executable} script.py {behavior}"
    (tmp_path / "train.sh").write_text(f"{line.format(python)}\nexit $?\n")
    with at_terminal(JOBS[name], behavior, tmp_path, (shell, "train.sh")) as (job, press_ctrl_c):
        ranks = [psutil.Process(int(log[0])) for log in logs(tmp_path)]
        press_ctrl_c()
        if behavior == "twice":
            wait_until(lambda: all("interrupted" in log for log in logs(tmp_path)))
            time.sleep(0.3)
            press_ctrl_c()
        assert job.wait(10) == code
    expected = ["interrupted"] if behavior == "twice" else ["interrupted", "saved"]
    assert [log[1:] for log in logs(tmp_path)] == [expected] * 2
    assert not any(map(is_alive, ranks))
    if "tee" in line:
        assert (tmp_path / "output").read_text().split() == ["done"] * 2


@pytest.mark.parametrize("options", ["mpirun", "mpirun --min-np 1", "tensorflow --min-np 1"])
@pytest.mark.parametrize(("catches", "code"), [(True, 0), (False, 130)])
def test_the_chief_saves_after_fit(options, catches, code, tmp_path):
    if "--min-np" in options:
        skip_elastic_on_keras_2()
    with started(tmp_path, f"{options} -np 2", f"CATCHES = {catches}{TRAINING}") as job:
        wait_until((tmp_path / "ready").exists)
        job.send_signal(signal.SIGINT)
        assert job.wait(30) == code, (tmp_path / "log").read_text()
    assert (tmp_path / "model.keras").exists()
