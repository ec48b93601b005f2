"""A job without settings refuses a client from a third test host, and trains on."""

import contextlib
import json
import subprocess
import sys
import time

import pytest

from tests.support.cluster import platform_variables as variables
from tests.support.cluster.platform_variables import PLATFORMS, required_key
from tests.support.forked import forked
from tests.support.harness import launch_environ
from tests.support.netlab import Lab, why_not
from tfdist.cluster.authentication import TRUSTED_NETWORK
from tfdist.cluster.launch import KEY, MASTER_PORT

pytestmark = [pytest.mark.system, pytest.mark.slow]

PORT = 23456
TIMEOUT_S = 120
# The second epoch waits for the test.
TRAIN = """
import os, pathlib, time
import keras, numpy as np
import tfdist

strategy = tfdist.distribute()

def pause(epoch, logs):
    pathlib.Path(f"{strategy.rank}.training").touch()
    while not os.path.exists("continue"):
        time.sleep(0.05)

model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)])
model.compile("sgd", "mse")
x = np.random.default_rng(0).normal(size=(16, 4)).astype("float32")
callbacks = [keras.callbacks.LambdaCallback(on_epoch_end=pause)]
model.fit(x[:, :3], x[:, 3:], batch_size=8, epochs=2, verbose=0, callbacks=callbacks)
weights = strategy.all_gather_object(model.get_weights()[0].tolist())
assert len(weights) == 2 and weights[0] == weights[1]
"""
# It runs the handshake of the second rank, or of the second task, with an empty key.
CLIENT = """
import socket, sys, zlib
from tfdist.comm.backends.tcp import handshake, mesh, rendezvous

host, port, channel, *addresses = sys.argv[1:]
hello = rendezvous._HELLO
if addresses:
    hello = mesh._HELLO.pack(mesh._MAGIC, zlib.crc32(" ".join(addresses).encode()), int(channel), 1)
with socket.create_connection((host, int(port)), 20) as connection:
    print("admitted" if handshake.call(connection, hello, b"") else "refused")
"""


class Nodes:
    """The processes of a job on test hosts."""

    def __init__(self, lab, folder, stack):
        self.lab = lab
        self.folder = folder
        self._stack = stack
        self._processes = []
        (folder / "train.py").write_text(forked(TRAIN))

    def start(self, host, environ, home="home", launcher=()):
        (self.folder / home).mkdir(exist_ok=True)
        inherited = launch_environ(self.folder)
        for name in ("XDG_STATE_HOME", "KUBERNETES_SERVICE_HOST", "SLURM_JOB_ID", KEY):
            inherited.pop(name, None)
        with (self.folder / "log").open("a") as log:
            process = subprocess.Popen(
                self.lab.command([sys.executable, *launcher, "train.py"], host),
                cwd=self.folder,
                env=inherited | {"HOME": str(self.folder / home), MASTER_PORT: str(PORT)} | environ,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self._stack.enter_context(process)
        self._stack.callback(process.terminate)
        self._processes.append(process)
        return process

    @property
    def log(self):
        return (self.folder / "log").read_text()

    def output(self, host, *argv):
        command = self.lab.command([str(argument) for argument in argv], host)
        return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout

    def listeners(self, host):
        return [line.split()[3] for line in self.output(host, "ss", "-Hltn").splitlines()]

    def knock(self, host, port, channel=0, addresses=()):
        target = self.lab.hosts[0]
        return self.output(
            host, sys.executable, "-c", CLIENT, target, port, channel, *addresses
        ).strip()

    def wait_until(self, is_done):
        end_s = time.monotonic() + TIMEOUT_S
        while not is_done():
            assert time.monotonic() < end_s, self.log
            assert all(process.poll() is None for process in self._processes), self.log
            time.sleep(0.05)

    def wait_for_training(self):
        self.wait_until(lambda: len(list(self.folder.glob("*.training"))) == 2)

    def finish(self):
        (self.folder / "continue").touch()
        assert [process.wait(TIMEOUT_S) for process in self._processes] == [0, 0], self.log


@pytest.fixture
def nodes(tmp_path):
    if reason := why_not():
        pytest.skip(reason)
    with Lab(hosts=3) as lab, contextlib.ExitStack() as stack:
        yield Nodes(lab, tmp_path, stack)


def environs_of(platform, lab):
    hosts = lab.hosts[:2]
    if platform is variables.skypilot:
        hosts = [lab.address(host) for host in hosts]
    return [platform(hosts, rank, PORT) for rank in range(2)]


@pytest.mark.parametrize("platform", PLATFORMS)
def test_a_stranger_is_refused_before_and_during_training(platform, nodes):
    hosts = nodes.lab.hosts[:2]
    first, second = (env | required_key(platform) for env in environs_of(platform, nodes.lab))
    has_master = platform in variables.WITH_MASTER
    addresses = [] if has_master else [f"{host}:{PORT}" for host in hosts]

    nodes.start(0, first)
    nodes.wait_until(lambda: nodes.listeners(0))
    assert nodes.knock(2, PORT, 0, addresses) == "refused"
    # It was refused for lack of proof, and not for a wrong greeting.
    assert f"Refused a client at {nodes.lab.address(nodes.lab.hosts[2])}" in nodes.log

    shares_home = platform in (variables.srun, variables.generic)
    nodes.start(1, second, "home" if shares_home else "other")
    nodes.wait_for_training()
    ports = [nodes.listeners(host)[0].rpartition(":")[2] for host in range(2)]
    if has_master:
        addresses = [f"{nodes.lab.address(host)}:{port}" for host, port in zip(hosts, ports)]
    assert nodes.knock(2, ports[0], 1000, addresses) == "refused"
    assert nodes.log.count("Refused a client") == 1 + has_master
    # Only a job that has no key admits any process of its hosts.
    expected = "admitted" if platform is variables.tfjob else "refused"
    assert nodes.knock(1, ports[0], 1000, addresses) == expected
    nodes.finish()


@pytest.mark.parametrize("platform", [variables.tfjob, variables.skypilot])
def test_tfdist_run_refuses_a_stranger(platform, nodes):
    run = ["-c", "from tfdist.cli import main; main()", "run", "--launcher", "tensorflow"]
    first, second = environs_of(platform, nodes.lab)
    nodes.start(0, first, launcher=run)
    nodes.wait_until(lambda: nodes.listeners(0))
    assert nodes.knock(2, PORT) == "refused"
    nodes.start(1, second, "other", run)
    nodes.finish()


@pytest.mark.parametrize("platform", [variables.srun, variables.generic])
def test_hosts_that_share_no_home_say_how_to_set_a_key(platform, nodes):
    first, second = environs_of(platform, nodes.lab)
    nodes.start(0, first)
    assert nodes.start(1, second, "other").wait(TIMEOUT_S) == 1
    assert "do not share a home folder" in nodes.log
    assert f"export {KEY}=" in nodes.log


def test_kubeflow_does_not_start_without_a_key(nodes):
    for host, environ in enumerate(environs_of(variables.trainjob, nodes.lab)):
        assert nodes.start(host, environ).wait(TIMEOUT_S) == 1
    assert nodes.log.count("kubectl create secret") >= 2


def test_a_trusted_network_needs_no_secret(nodes):
    for host, environ in enumerate(environs_of(variables.trainjob, nodes.lab)):
        nodes.start(host, environ | {KEY: TRUSTED_NETWORK}, f"home{host}")
    nodes.finish()


@pytest.mark.parametrize("source", ["TF_CONFIG", "srun", "MASTER_ADDR"])
def test_a_job_on_one_machine_listens_on_loopback(source, nodes):
    host = nodes.lab.hosts[0]
    for rank in range(2):
        workers = [f"{nodes.lab.address(host)}:{PORT + index}" for index in range(2)]
        config = {"cluster": {"worker": workers}, "task": {"type": "worker", "index": rank}}
        step = {"SLURM_STEP_NODELIST": host, "SLURM_STEP_TASKS_PER_NODE": "2"}
        environs = {
            "TF_CONFIG": {"TF_CONFIG": json.dumps(config)},
            "srun": variables.srun([host] * 2, rank, PORT) | step,
            "MASTER_ADDR": variables.generic([host] * 2, rank, PORT),
        }
        nodes.start(0, environs[source])
    nodes.wait_for_training()
    assert [address.rpartition(":")[0] for address in nodes.listeners(0)] == ["127.0.0.1"] * 2
    nodes.finish()
