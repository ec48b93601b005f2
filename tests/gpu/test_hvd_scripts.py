"""Horovod's programs on GPUs: compiled, over NCCL, and with Horovod's values."""

import subprocess
import sys

import pytest
import tensorflow as tf

import tfdist.horovod.tensorflow as hvd
from tests.gpu.launch import on_gpus, TIMEOUT_S, visible_gpus
from tests.horovod_api import oracle, parts
from tests.support.harness import launch_command, launch_environ, Layout, skip_unless_installed
from tests.support.xla.programs import recording
from tfdist.horovod.job import current_job

TWO = Layout(2, 1, "tensorflow")


def check_programs(names):
    with recording() as traces:
        oracle.check(*names, jit=True)
    assert all(traces.segments(index) for index in range(len(traces)))
    assert "MatMul" not in traces.uncompiled()
    assert len(traces) >= len(set(names) & set(oracle.TRAINING))
    assert current_job().group.device == "GPU:0"


@pytest.mark.parametrize("layout", [TWO, Layout(2, 1, "horovod")], ids=str)
@pytest.mark.parametrize(
    "names",
    [
        oracle.TRAINING[:5],
        oracle.TRAINING[5:10],
        oracle.TRAINING[10:],
        ["collectives"],
        ["mpi_ops"],
    ],
    ids=lambda names: names[0],
)
def test_programs(layout, names):
    on_gpus(layout, check_programs, names, is_traced=False)


def check_control_flow():
    """XLA compiles no loop or condition that has a collective, so these have no segments."""
    oracle.check("control_flow", jit=True)
    assert current_job().group.device == "GPU:0"


def test_loops_and_conditions():
    on_gpus(TWO, check_control_flow, is_traced=False)


def test_additions_on_three_gpus():
    names = ["batch_norm", "local_variables", "mpi_ops"]
    on_gpus(Layout(3, 1, "tensorflow"), check_programs, names, is_traced=False)


def trace_alone():
    hvd.init()
    parts.pin_gpu(hvd)
    average = tf.function(lambda value: hvd.allreduce(value))
    if hvd.rank() == 0:
        average.get_concrete_function(tf.TensorSpec([3]))
    assert hvd.broadcast_object(hvd.rank(), 1) == 1
    assert average(float(hvd.rank())) == 0.5
    assert current_job().group.device == "GPU:0"


def test_one_rank_may_trace_the_first_collective():
    on_gpus(TWO, trace_alone, is_traced=False)


PINS_BY_VARIABLE = """
import os
import tensorflow as tf
import tfdist.horovod.tensorflow as hvd

hvd.init()
os.environ["CUDA_VISIBLE_DEVICES"] = os.environ["CUDA_VISIBLE_DEVICES"].split(",")[hvd.local_rank()]
assert len(tf.config.list_physical_devices("GPU")) == 1
assert hvd.allreduce(float(hvd.rank())) == 0.5
"""


@pytest.mark.parametrize("launcher", ["mpi", "horovod"])
def test_cuda_visible_devices_may_follow_init(launcher, tmp_path):
    """The ranks of `on_gpus` have listed their devices before a test begins."""
    skip_unless_installed(launcher)
    command = [*launch_command(Layout(2, 1, launcher)), sys.executable, "-c", PINS_BY_VARIABLE]
    environ = launch_environ(tmp_path) | visible_gpus(2)
    job = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert job.returncode == 0, job.stderr
    assert "(NCCL)" in job.stdout + job.stderr
