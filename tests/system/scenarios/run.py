"""Six user tasks, written from the documentation and launched with its commands.

Run them with `make test-system NAME=scenario`; the main suite does not collect this file.
"""

import os
import pathlib
import re
import shutil
import subprocess
import sys
import time

import numpy as np
import pytest

from tests.support import netlab

HERE = pathlib.Path(__file__).resolve().parent
TIMEOUT_S = 240
ROUNDING = 1e-5  # promised in docs/how_it_works/equivalence.md


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    """A directory with the scripts, and this Python's environment activated."""
    for script in HERE.glob("*.py"):
        shutil.copy(script, tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(pathlib.Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv("PYTHONPATH", str(HERE.parents[2]), prepend=os.pathsep)


@pytest.fixture
def lab():
    if reason := netlab.why_not():
        pytest.skip(reason)
    with netlab.Lab(hosts=2) as hosts:
        yield hosts


def run(command, code=0, sigterm_after=None):
    """Returns a command's output. Sends SIGTERM to it once it prints `sigterm_after`."""
    log = pathlib.Path(f"{time.time_ns()}.log")
    with log.open("w") as file:
        process = subprocess.Popen(
            command.split(), stdin=subprocess.DEVNULL, stdout=file, stderr=file
        )
    deadline = time.monotonic() + TIMEOUT_S
    try:
        while process.poll() is None:
            assert time.monotonic() < deadline, f"{command} timed out:\n{log.read_text()}"
            if sigterm_after and sigterm_after in log.read_text():
                process.terminate()
                sigterm_after = None
            time.sleep(0.05)
    finally:
        process.kill()  # the ranks end with their launcher
        process.wait()
    assert process.returncode == code, log.read_text()
    return log.read_text()


def results(output, count=2):
    """Each rank's results, after checking that the ranks formed one job and hold identical
    weights.
    """
    ranks = [dict(np.load(file)) for file in pathlib.Path(output).glob("*.npz")]
    assert [rank["replicas"] for rank in ranks] == [count] * count
    assert np.array_equal(ranks[0]["weights"], ranks[-1]["weights"])
    return ranks


def assert_matches_plain_keras(script, ranks, *logs):
    """Compares the weights and the named logs with those of one plain Keras process, and returns
    its results.
    """
    run(f"python {script} plain --plain")
    (plain,) = results("plain", count=1)
    for rank in ranks:
        for name in ("weights", *logs):
            np.testing.assert_allclose(
                rank[name], plain[name], rtol=0, atol=ROUNDING, equal_nan=False, err_msg=name
            )
    return plain


def test_two_machines(lab):
    hosts = ",".join(lab.hosts)
    lab.run(f"tfdist check -H {hosts}".split(), TIMEOUT_S)
    lab.run(f"tfdist run -H {hosts} two_machines.py out".split(), TIMEOUT_S)
    ranks = results("out")
    assert sorted(str(rank["host"]) for rank in ranks) == lab.hosts
    assert ranks[0]["val_accuracy"][-1] > 0.85
    assert_matches_plain_keras(
        "two_machines.py", ranks, "loss", "accuracy", "val_loss", "val_accuracy"
    )


def test_custom_train_step():
    assert "may differ" not in run("tfdist run -np 2 custom_step.py out")
    ranks = results("out")
    assert ranks[0]["focal"][-1] < ranks[0]["focal"][0]
    assert_matches_plain_keras("custom_step.py", ranks, "focal", "norm")


def test_fine_tuning_with_sharded_weights():
    run("python pretrain.py")
    run("tfdist run -np 2 fine_tune.py out")
    ranks = results("out")
    assert ranks[0]["loss"][-1] < ranks[0]["loss"][0]
    plain = assert_matches_plain_keras("fine_tune.py", ranks, "loss")
    # Weights, gradients and Adam's state are almost four copies of the model. Halving them saves
    # two, less gather buffers.
    assert max(rank["peak_bytes"] for rank in ranks) < plain["peak_bytes"] - plain["weights"].nbytes


def test_preemption():
    command = "tfdist run -np 2 --grace-period 110 preemptible.py"
    logs = run(f"{command} out", code=75, sigterm_after="finished step 45."), run(f"{command} out")
    before, after = (
        [int(step) for step in re.findall(r"finished step (\d+)", log)] for log in logs
    )
    assert 45 <= len(before) < 120
    assert before + after == list(range(1, 121)), "every step must run exactly once"
    assert_matches_plain_keras("preemptible.py", results("out"))


def test_slow_network(lab):
    lab.set_rate(100)
    command = f"tfdist run -H {','.join(lab.hosts)} slow_network.py"
    lab.run(f"{command} dense".split(), TIMEOUT_S)
    lab.run(f"{command} compressed --compression powersgd".split(), TIMEOUT_S)
    dense = results("dense")
    compressed = results("compressed")
    assert (
        0
        < sum(rank["sent_bytes"] for rank in compressed)
        < 0.1 * sum(rank["sent_bytes"] for rank in dense)
    )
    assert compressed[0]["val_accuracy"][-1] > max(0.9, dense[0]["val_accuracy"][-1] - 0.03)


def test_migration_from_horovod():
    if shutil.which("horovodrun") is None:
        pytest.skip("Horovod is not installed")
    run("horovodrun -np 2 python from_horovod.py out")
    ranks = results("out")
    assert ranks[0]["accuracy"][-1] > 0.85
    assert sorted(file.stem for file in pathlib.Path("out").glob("*.keras")) == [
        "epoch-1",
        "epoch-2",
        "epoch-3",
    ]
    assert_matches_plain_keras("from_horovod.py", ranks, "loss", "accuracy")
