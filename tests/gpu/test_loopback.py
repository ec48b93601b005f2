"""While it trains on GPUs, a job on one host listens on loopback only."""

import subprocess
import time

import pytest

from tests.gpu.launch import TIMEOUT_S, visible_gpus
from tests.support.cli.listeners import beyond_loopback, listening_sockets
from tests.support.cli.run import TFDIST
from tests.support.harness import launch_environ

SCRIPT = """
import os, pathlib, time
import keras, numpy as np, tfdist

strategy = tfdist.distribute()
model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
model.compile("sgd", "mse", jit_compile=False)
model.fit(np.ones((4, 1)), np.ones((4, 1)), verbose=0)
assert "GPU" in model.weights[0].value.device
assert os.environ["NCCL_SOCKET_IFNAME"] == "=lo"
pathlib.Path(f"{strategy.rank}.trained").touch()
while not os.path.exists("listed"):
    time.sleep(0.05)
"""


@pytest.mark.parametrize("options", ["", "--launcher tensorflow", "--min-np 1"])
def test_no_process_listens_beyond_loopback(options, tmp_path):
    environ = launch_environ(tmp_path) | visible_gpus(2)
    environ.pop("NCCL_SOCKET_IFNAME", None)
    command = [*TFDIST, "run", "-np", "2", *options.split(), "-c", SCRIPT]
    end_s = time.monotonic() + TIMEOUT_S
    with subprocess.Popen(command, cwd=tmp_path, env=environ, stdin=subprocess.DEVNULL) as job:
        try:
            while len(list(tmp_path.glob("*.trained"))) < 2:
                assert job.poll() is None
                assert time.monotonic() < end_s
                time.sleep(0.05)
            listeners = listening_sockets(job.pid)
            (tmp_path / "listed").touch()
            assert job.wait(60) == 0
        finally:
            job.terminate()
    assert listeners
    assert not beyond_loopback(listeners)
