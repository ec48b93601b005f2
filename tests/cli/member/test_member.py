"""Members that are processes of this machine."""

import signal
import subprocess
import sys
import time

import keras
import pytest

from tests.support.forked import forked
from tests.support.harness import launch_environ
from tfdist.cluster.launch import KEY
from tfdist.comm.backends.tcp.ports import free_ports

pytest.importorskip("pysyncobj")

SCRIPT = """
import pathlib, time
import keras, numpy as np, tfdist
strategy = tfdist.distribute()
class Slow(keras.callbacks.Callback):
    def on_train_batch_end(self, batch, logs=None):
        if batch == 2:
            pathlib.Path(f"{strategy.rank} of {strategy.size}").touch()
        time.sleep(0 if strategy.size == 2 else 0.05)
model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1, kernel_initializer="ones")])
model.compile("sgd", "mse")
model.fit(np.ones((32, 4)), np.ones(32), batch_size=8, epochs=60, verbose=0, callbacks=[Slow()])
print(strategy.size, float(model.get_weights()[0].sum()))
"""


def start(folder, peers, index, program=("tfdist",), **variables):
    environ = launch_environ(folder) | {"XDG_STATE_HOME": str(folder), KEY: "secret", **variables}
    command = [
        *program,
        "member",
        "--peers",
        ",".join(peers),
        "--address",
        peers[index],
        "train.py",
    ]
    return subprocess.Popen(
        command, env=environ, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )


def run(folder, peers, script):
    """The exit codes of members that run a script which needs no TensorFlow."""
    (folder / "train.py").write_text(script)
    members = [start(folder, peers, index) for index in range(len(peers))]
    try:
        outputs = [member.communicate(timeout=100) for member in members]
    finally:
        for member in members:
            member.kill()
    return [member.returncode for member in members], outputs


@pytest.mark.slow
def test_a_run_restarts_until_it_finishes(tmp_path):
    """First all fail, as by an error in the script; then too few are left; then one has more to do
    than the others.
    """
    peers = [f"127.0.0.1:{port}" for port in free_ports(3)]
    failing = """
import glob, os, pathlib, time
pathlib.Path(f"{os.getpid()} fails").touch()
while len(glob.glob("* fails")) < 3:
    time.sleep(0.1)
raise SystemExit(1)
"""
    codes, outputs = run(tmp_path, peers, failing)
    assert codes == [1, 1, 1], outputs
    script = """
import json, os, pathlib, time
number = json.loads(os.environ["TF_CONFIG"])["task"]["index"]
def numbers(what):
    return [int(file.name.split()[0]) for file in pathlib.Path().glob(f"* {what}")]
if len(numbers("has lost the others")) < 3:
    pathlib.Path(f"{number} has lost the others").touch()
    raise SystemExit(75)
pathlib.Path(f"{number} trains").touch()
while len(numbers("trains")) < 3:  # as training workers wait for each other
    time.sleep(0.1)
time.sleep(8 * (number == min(numbers("trains"))))
pathlib.Path(f"{number} has saved").touch()
"""
    codes, outputs = run(tmp_path, peers, script)
    assert codes == [0, 0, 0], outputs
    assert len(list(tmp_path.glob("* has saved"))) == 3


@pytest.mark.slow
@pytest.mark.skipif(keras.__version__ < "3", reason="elastic training needs Keras 3")
def test_training_survives_the_loss_of_any_member(tmp_path):
    (tmp_path / "train.py").write_text(forked(SCRIPT))
    peers = [f"127.0.0.1:{port}" for port in free_ports(3)]
    members = [start(tmp_path, peers, index) for index in range(3)]
    try:
        end_s = time.monotonic() + 60
        while len(list(tmp_path.glob("* of 3"))) < 3 and time.monotonic() < end_s:
            time.sleep(0.1)
        members[0].send_signal(signal.SIGKILL)
        outputs = [member.communicate(timeout=90) for member in members]
    finally:
        for member in members:
            member.kill()
    assert [member.returncode for member in members] == [-signal.SIGKILL, 0, 0], outputs
    assert outputs[1][0] == outputs[2][0]
    assert outputs[1][0].startswith("2 ")


@pytest.mark.slow
def test_members_need_a_key(tmp_path):
    member = start(tmp_path, ["127.0.0.1:7000"], 0, **{KEY: ""})
    assert KEY in member.communicate()[1]
    assert member.returncode == 2


def test_a_member_reports_missing_peers_and_a_port_in_use(tmp_path):
    (tmp_path / "train.py").touch()
    peers = [f"127.0.0.1:{port}" for port in free_ports(2)]
    logs_sooner = (
        "from tfdist.cli import main; from tfdist.cli.member import member; member._LOG_EVERY_S "
        "= 0.5; main()"
    )
    first = start(tmp_path, peers, 0, (sys.executable, "-c", logs_sooner))
    try:
        assert f"Reachable: {peers[0]} of {peers[0]}, {peers[1]}" in first.stderr.readline()
        second = start(tmp_path, peers, 0)
        error = second.communicate(timeout=60)[1]
        assert "this member already runs" in " ".join(error.replace("│", " ").split())
        assert "Traceback" not in error
    finally:
        first.kill()
        first.communicate()
