"""The commands that users type: a large-batch recipe on two test hosts with two GPUs each,
`tfdist selftest` and `tfdist verify`.
"""

import json
import os
import pathlib
import re
import subprocess
import sys

import numpy as np
import pytest

from examples.digits import load_images
from tests.gpu.__main__ import HARDWARE_OVERRIDES
from tests.gpu.emulator.control import is_active
from tests.gpu.launch import needs_emulator, visible_gpus
from tests.gpu.training import assert_close, assert_equal_replicas
from tests.support import netlab
from tests.support.harness import launch_environ, skip_unless_installed
from tests.support.notebook import check_notebook, kernel
from tests.support.references import cached
from tfdist.cli.selftest.results import CHECKS, MODELS

TIMEOUT_S = 900
RECIPE = [sys.executable, str(pathlib.Path(__file__).with_name("mnist_recipe.py"))]
FLOAT16_ROUNDING = 2 * np.finfo("float16").eps
VERIFIED_SCRIPT = """
import keras, numpy as np
from keras import layers

x = np.random.normal(size=(27, 4)).astype("float32")
hidden = [layers.Dense(4, "tanh"), layers.BatchNormalization(), layers.Dropout(0.5)]
model = keras.Sequential([keras.Input((4,)), *hidden, layers.Dense(4)])
assert "GPU" in model.weights[0].value.device
model.compile("adam", "mse")
model.fit(x, x, batch_size=9, verbose=0)
"""

pytestmark = pytest.mark.timeout(2 * TIMEOUT_S)


def load(path):
    with np.load(path) as file:
        return dict(file)


def train_on_one_gpu(folder):
    subprocess.run(
        [*RECIPE, folder, "--one-device"],
        env=launch_environ(folder) | visible_gpus(1),
        timeout=TIMEOUT_S,
        check=True,
    )
    return load(folder / "one_device.npz")


@needs_emulator  # it gives each test host GPUs of its own
@pytest.mark.parametrize(
    ("launcher", "processes"), [("tfdist", 4), ("tfdist", 2), ("horovodrun", 4)]
)
def test_the_large_batch_recipe_on_two_hosts_equals_one_gpu(launcher, processes, tmp_path):
    if reason := netlab.why_not():
        pytest.skip(reason)
    (x, y), (test_x, test_y) = load_images()
    np.savez(
        tmp_path / "digits.npz", x=x[:640], y=y[:640], test_x=test_x[:256], test_y=test_y[:256]
    )
    with netlab.Lab(hosts=2) as lab:
        if launcher == "horovodrun":
            skip_unless_installed("horovod")
            command = [
                "horovodrun",
                "--start-timeout",
                "180",
                *lab.horovodrun_options(processes // 2),
            ]
        else:
            command = ["tfdist", "run", "-np", str(processes), "-H", ",".join(lab.hosts)]
        environ = launch_environ(tmp_path) | lab.environ() | {"MOCKGPU_DEVICES": "2"}
        print(lab.run([*command, *RECIPE, str(tmp_path)], TIMEOUT_S, environ))
    ranks = [load(tmp_path / f"rank{rank}.npz") for rank in range(processes)]
    expected = cached("mnist recipe", lambda: train_on_one_gpu(tmp_path))
    print(f"test accuracy: {ranks[0]['accuracy']:.3f}; on one GPU: {expected['accuracy']:.3f}")
    path = str(ranks[0]["path"])
    assert path.startswith("2 hosts")
    assert "stay on the devices" in path
    assert ("Horovod" in path) == (launcher == "horovodrun")
    assert ranks[0]["accuracy"] > 0.75
    compared = ("change", "loss")
    assert_close(
        {name: ranks[0][name] for name in compared},
        {name: expected[name] for name in compared},
        FLOAT16_ROUNDING,
    )
    assert_equal_replicas([rank["change"] for rank in ranks])


@pytest.fixture
def tensorflow_defaults(monkeypatch):
    """Lets new processes use TensorFloat-32, and reserve all of a GPU's memory."""
    if not is_active() and int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")) > 1:
        pytest.skip("needs the GPUs to itself: pass TESTS=1")
    for name in HARDWARE_OVERRIDES:
        monkeypatch.delenv(name, raising=False)


def run_selftest(processes, checks, folder):
    subprocess.run(
        ["tfdist", "selftest", "-np", str(processes), "--only", ",".join(checks)],
        cwd=folder,
        env=launch_environ(folder) | visible_gpus(2),
        timeout=TIMEOUT_S,
        check=True,
    )
    return json.loads((folder / "tfdist-selftest.json").read_text())["results"]


@pytest.mark.slow
@pytest.mark.usefixtures("tensorflow_defaults")
@pytest.mark.parametrize("processes", [1, 2])
def test_selftest_measures_compiled_models_with_tensorflow_defaults(processes, tmp_path):
    results = run_selftest(processes, ["xla", *MODELS], tmp_path)
    for name in MODELS:
        text = "\n".join(result["detail"] for result in results if result["name"] == name)
        weights = int(re.search(r"([\d,]+) weights, mixed_float16", text)[1].replace(",", ""))
        costs = re.findall(r"(.+): (\S+) .* with XLA, peak memory (\S+) MiB", text)
        assert [side for side, _, _ in costs] == ["plain Keras", "tfdist"]
        for _, step_ms, peak_mib in costs:
            assert float(step_ms) > 0
            assert float(peak_mib) * 2**20 > 8 * weights  # each has at least one optimizer slot


@pytest.mark.parametrize("processes", [1, 2])
def test_selftest(processes, tmp_path):
    results = run_selftest(processes, [name for name in CHECKS if name not in MODELS], tmp_path)
    assert "NCCL" in results[0]["detail"]
    passed = {result["name"] for result in results if result["status"] == "passed"}
    assert passed >= {"plain", "xla", "mixed-precision", "lars", "dgc", "endurance"}
    assert ("sharding" in passed) == (processes == 2)
    assert {result["name"] for result in results if result["status"] == "measured"} >= {
        "bandwidth",
        "scaling",
    }


def test_verify(tmp_path):
    (tmp_path / "train.py").write_text(VERIFIED_SCRIPT)
    result = subprocess.run(
        ["tfdist", "verify", "train.py"],
        cwd=tmp_path,
        env=launch_environ(tmp_path) | visible_gpus(2),
        timeout=TIMEOUT_S,
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout
    assert "up to step 3" in result.stdout


@pytest.mark.timeout(TIMEOUT_S)
def test_the_notebook(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible_gpus(2)["CUDA_VISIBLE_DEVICES"])
    with kernel(tmp_path) as run:
        check_notebook(run)
        assert "GPU:1" in run("print(strategy.devices)")
