"""An elastic job exits after it has evicted a frozen rank, and leaves no process behind."""

import contextlib
import os
import subprocess

import psutil
import pytest

from tests.support.cli.run import TFDIST
from tests.support.cli.signals import is_alive, wait_until
from tests.support.harness import launch_environ, skip_elastic_on_keras_2, skip_unless_installed
from tfdist.cli.output import Output
from tfdist.cluster.events import Event, Kind

SCRIPT = """
import os, pathlib, signal, sys, time
import keras, numpy as np, tfdist

RANK = tfdist.distribute().rank
FROZEN, WRAPPER_TOO = map(int, sys.argv[1:])
pathlib.Path(f"{os.getpid()}.pid").touch()
pathlib.Path(f"{os.getppid()}.pid").touch()

def freeze(epoch, logs):
    if epoch == 1 and RANK == FROZEN:
        if WRAPPER_TOO:
            os.kill(os.getppid(), signal.SIGSTOP)
        os.kill(os.getpid(), signal.SIGSTOP)
        pathlib.Path("woken").touch()

model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
model.compile("sgd", "mse")
callback = keras.callbacks.LambdaCallback(on_epoch_begin=freeze)
model.fit(np.ones((8, 2)), np.ones((8, 1)), epochs=3, verbose=0, callbacks=[callback])
pathlib.Path("finished").touch()
"""
SSH = '#!/bin/sh\nfor last; do :; done\nexec sh -c "$last"\n'
CASES = {
    "local": ("--min-np 1 script.py 1 0", 0),
    "chief": ("--min-np 1 script.py 0 0", 0),
    "ssh": ("--min-np 1 -H 127.0.1.1,127.0.1.2 script.py 1 1", 0),
    "mpi": ("--min-np 1 --launcher mpirun script.py 1 0", 0),
    "too-few": ("--min-np 2 script.py 1 0", 75),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_the_job_exits_and_kills_the_frozen_rank_without_waking_it(name, tmp_path):
    skip_unless_installed(name)
    skip_elastic_on_keras_2()
    options, code = CASES[name]
    (tmp_path / "script.py").write_text(SCRIPT)
    (tmp_path / "ssh").write_text(SSH)
    (tmp_path / "ssh").chmod(0o755)
    environ = launch_environ(tmp_path)
    environ["PATH"] = f"{tmp_path}{os.pathsep}{environ['PATH']}"
    command = [*TFDIST, "run", "-np", "2", "--drop-slow-s", "5", *options.split()]
    with subprocess.Popen(command, cwd=tmp_path, env=environ) as job:
        try:
            assert job.wait(150) == code
        finally:
            job.kill()

    processes = []
    for file in tmp_path.glob("*.pid"):
        with contextlib.suppress(psutil.NoSuchProcess):
            processes.append(psutil.Process(int(file.stem)))
    wait_until(lambda: not any(map(is_alive, processes)))
    assert (tmp_path / "finished").exists() == (code == 0)
    assert not (tmp_path / "woken").exists()


def test_only_the_members_of_the_latest_agreement_are_awaited():
    output = Output("tensorflow")

    def leave(rank, epoch=0, *members):
        bits = f"{sum(1 << member for member in members):x}" if members else ""
        output.take(Event(Kind.LEFT, rank, epoch=epoch, members=bits).encode())
        return output.have_members_left()

    assert not leave(4)  # it has crashed before any agreement
    assert not leave(2, 1, 0, 1, 2, 3)
    assert not leave(0, 3, 0, 70)  # ranks 1 and 3 were evicted, and rank 70 has joined
    assert not leave(3, 2, 0, 3)
    assert leave(70, 3, 0, 70)
