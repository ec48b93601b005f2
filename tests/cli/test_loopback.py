"""A job on one host listens on loopback only, its launcher included."""

import json
import os
import socket
import subprocess
import sys

import pytest

from tests.support.cli.listeners import beyond_loopback, listening_sockets, watch_listeners
from tests.support.cli.run import TFDIST
from tests.support.cli.signals import wait_until
from tests.support.harness import launch_environ, skip_elastic_on_keras_2, skip_unless_installed
from tfdist.cli.listeners import restrict_to_loopback

TRAINING = """
import time
import keras, numpy as np, tfdist

def train():
    assert tfdist.distribute().size in (1, 2)
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    model.fit(np.ones((4, 1)), np.ones((4, 1)), verbose=0)
    time.sleep(0.5)
"""
FILES = {
    "train.py": TRAINING + "train()",
    "notebook.py": TRAINING + "tfdist.run(train)",
    "hvd.py": "import time, tfdist.horovod.tensorflow as hvd\nhvd.init()\n"
    "assert hvd.allreduce(1.0, op=hvd.Sum) == 2\ntime.sleep(0.5)",
}
# With this entry in `sys.modules`, the command finds no such package.
WITHOUT_MPI = [sys.executable, "-c", f"import sys; sys.modules['mpi4py'] = None; {TFDIST[-1]}"]
LAUNCHES = {
    "default": [*TFDIST, "run", "-np", "2", "train.py"],
    "without-mpi": [*WITHOUT_MPI, "run", "-np", "2", "train.py"],
    "localhost": [*TFDIST, "run", "-H", "localhost:2", "train.py"],
    "elastic": [*TFDIST, "run", "-np", "2", "--min-np", "1", "train.py"],
    "hvd": [*TFDIST, "run", "-np", "2", "hvd.py"],
    "hvd-without-mpi": [*WITHOUT_MPI, "run", "-np", "2", "hvd.py"],
    "notebook": [sys.executable, "notebook.py"],
    "verify": [*TFDIST, "verify", "--steps", "1", "train.py"],
    "probe": [*TFDIST, "run", "-np", "2", "-m", "tfdist.cli.probe"],
    "check": [*TFDIST, "check"],
    "horovodrun": [*TFDIST, "run", "-np", "2", "--launcher", "horovodrun", "train.py"],
}


@pytest.mark.slow(except_for=["default"])
@pytest.mark.parametrize("name", LAUNCHES)
def test_no_process_of_a_local_job_listens_beyond_loopback(name, tmp_path):
    if name == "horovodrun":
        skip_unless_installed("horovod")
    if name == "elastic":
        skip_elastic_on_keras_2()
    for file, text in FILES.items():
        (tmp_path / file).write_text(text)
    listeners = watch_listeners(LAUNCHES[name], cwd=tmp_path, env=launch_environ(tmp_path))
    assert listeners  # each launch has some, so they can be seen
    assert not beyond_loopback(listeners)


@pytest.mark.slow
def test_a_running_selftest_listens_on_loopback_only(tmp_path):
    # It starts TensorFlow's server even on CPUs, which is open until the ranks have connected.
    command = [*TFDIST, "selftest", "-np", "2", "--only", "bandwidth"]
    environ = launch_environ(tmp_path)
    with subprocess.Popen(command, cwd=tmp_path, env=environ, stdout=subprocess.PIPE) as job:
        try:
            assert b"devices" in job.stdout.readline()
            listeners = listening_sockets(job.pid)
            job.communicate(timeout=200)
        finally:
            job.terminate()
    assert job.returncode == 0
    assert listeners
    assert not beyond_loopback(listeners)


def test_horovodrun_is_not_the_default(tmp_path):
    skip_unless_installed("horovod")
    command = [*WITHOUT_MPI, "run", "-np", "2", "--json", "x.py"]
    output = subprocess.check_output(command, env=launch_environ(tmp_path))
    assert json.loads(output)["launcher"] == "tensorflow"


@pytest.mark.slow
@pytest.mark.parametrize("launcher", ["auto", "mpirun", "tensorflow"])
def test_a_script_on_horovods_own_library_does_not_train_alone(launcher, tmp_path):
    skip_unless_installed("horovod")
    script = "import horovod.tensorflow as hvd; hvd.init(); print('size', hvd.size())"
    command = [*TFDIST, "run", "-np", "2", "--launcher", launcher, "-c", script]
    result = subprocess.run(
        command, cwd=tmp_path, env=launch_environ(tmp_path), capture_output=True, text=True
    )
    assert result.returncode
    assert not result.stdout
    assert "--launcher horovodrun" in result.stderr


def devices(port):
    """Returns the interfaces to which the listeners on a port are restricted; "" for none."""
    lines = subprocess.check_output(["ss", "-Hltn", f"sport = :{port}"], text=True).splitlines()
    return {line.split()[3].rpartition(":")[0].partition("%")[2] for line in lines}


@pytest.fixture
def may_restrict():
    """Skips where the system lets no process reach another's sockets, as in Docker."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        child = subprocess.Popen(["sleep", "60"], pass_fds=[server.fileno()])
    try:
        restrict_to_loopback(child.pid)
    except OSError as error:
        pytest.skip(f"pidfd_getfd is not allowed: {error}")
    finally:
        child.kill()
        child.wait()


@pytest.mark.system  # for `ss`, which comes with the tools of the test hosts
@pytest.mark.usefixtures("may_restrict")
def test_an_explicit_mpirun_accepts_only_loopback_and_its_ranks_do_not_listen(tmp_path):
    skip_unless_installed("mpi")
    script = "from mpi4py import MPI; import time; open('up', 'w').close(); time.sleep(90)"
    command = [*TFDIST, "run", "-np", "2", "--launcher", "mpirun", "-c", script]
    with subprocess.Popen(command, cwd=tmp_path, env=launch_environ(tmp_path)) as job:
        try:
            wait_until(lambda: os.path.exists(tmp_path / "up"))
            wildcards = beyond_loopback(listening_sockets(job.pid))
            assert {program for program, _, _ in wildcards} <= {"prterun", "mpirun"}
            wait_until(lambda: all("lo" in devices(port) for _, _, port in wildcards))
        finally:
            job.terminate()
