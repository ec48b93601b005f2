"""tfdist refuses exactly the GPUs on which this TensorFlow would abort, before it does."""

import json
import subprocess
import sys

import pytest
import tensorflow as tf

import tfdist
from tests.gpu.launch import needs_emulator, on_gpus, TIMEOUT_S, visible_gpus
from tests.support.errors import refused
from tests.support.harness import launch_environ, Layout
from tfdist.cluster.capability import find_conflict
from tfdist.errors import LaunchError
from tfdist.strategy.gpu_support import build_cuda

pytestmark = needs_emulator
B200 = {"MOCKGPU_CAPABILITY": "100"}
aborts_on_b200 = pytest.mark.skipif(
    not find_conflict(tf.__version__, build_cuda(), [(10, 0)]),
    reason="this TensorFlow compiles for a B200",
)
COMPILE = """
import tensorflow as tf

with tf.device("GPU:0"):
    function = tf.function(lambda x: tf.tanh(x) * 2, jit_compile=True)
    function.experimental_get_compiler_ir(tf.constant([1.0, 2.0]))(
        stage="optimized_hlo", device_name="/device:GPU:0"
    )
"""
HVD_INIT = "import tfdist.horovod.tensorflow as hvd; hvd.init()"


def run(command, folder, environ):
    environ = launch_environ(folder) | visible_gpus(1) | environ
    return subprocess.run(command, env=environ, capture_output=True, text=True, timeout=TIMEOUT_S)


@pytest.mark.parametrize("capability", [90, 100, 103, 110, 120, 121])
def test_the_rule_predicts_the_abort(capability, tmp_path):
    job = run([sys.executable, "-c", COMPILE], tmp_path, {"MOCKGPU_CAPABILITY": str(capability)})
    conflict = find_conflict(tf.__version__, build_cuda(), [divmod(capability, 10)])
    assert bool(job.returncode) == bool(conflict), job.stderr[-2000:]
    assert ("LLVM Fatal Error" in job.stderr) == bool(conflict)


def distribute_on_b200():
    with refused(LaunchError, capability="10.0", needed_cuda="12.8"):
        tfdist.distribute()


@aborts_on_b200
@pytest.mark.smoke(only=["none-1x1"])
@pytest.mark.parametrize("layout", [Layout(1, 1), Layout(2, 1, "tensorflow")], ids=str)
def test_distribute_refuses(layout):
    on_gpus(layout, distribute_on_b200, environ=B200)


def use_the_cpu():
    return tfdist.distribute(devices=["CPU:0"]).num_replicas_in_sync


def test_the_cpu_of_such_a_host_is_accepted():
    assert on_gpus(Layout(1, 1), use_the_cpu, environ=B200) == [1]


@aborts_on_b200
@pytest.mark.parametrize(
    "before", ["", "import tensorflow as tf; tf.config.get_visible_devices();"]
)
def test_hvd_init_refuses(before, tmp_path):
    job = run([sys.executable, "-c", before + HVD_INIT], tmp_path, B200)
    assert job.returncode == 1
    assert "LaunchError" in job.stderr
    assert "needed_cuda='12.8'" in job.stderr


def test_hvd_init_accepts_hidden_gpus(tmp_path):
    job = run([sys.executable, "-c", HVD_INIT], tmp_path, B200 | {"CUDA_VISIBLE_DEVICES": "-1"})
    assert job.returncode == 0, job.stderr


@aborts_on_b200
def test_tfdist_check_reports_it(tmp_path):
    job = run(["tfdist", "check", "--json"], tmp_path, B200)
    first = json.loads(job.stdout)["findings"][0]
    assert job.returncode == 1
    assert "compute capability 10.0" in first["what"]
    assert "CUDA 12.8" in first["remedy"]
