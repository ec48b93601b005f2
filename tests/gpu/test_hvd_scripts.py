"""Horovod's programs on GPUs: compiled, over NCCL, and with Horovod's values."""

import subprocess
import sys
from unittest import mock

import keras
import numpy as np
import pytest

import tfdist.horovod.tensorflow.keras as hvd
from tests.gpu import tracing
from tests.gpu.launch import needs_emulator, on_gpus, TIMEOUT_S, visible_gpus
from tests.horovod_api import oracle, parts
from tests.support.harness import launch_command, launch_environ, Layout, skip_unless_installed
from tests.xla.programs import recording
from tfdist.horovod.job import current_job

TWO = Layout(2, 1, "tensorflow")
WIDTH = 32


def check_programs(names):
    with recording() as traces:
        oracle.check(*names, jit=True)
    assert all(traces.segments(index) for index in range(len(traces)))
    assert len(traces) >= len(set(names) & set(oracle.TRAINING))
    assert current_job().group.device == "GPU:0"


@pytest.mark.parametrize("layout", [TWO, Layout(2, 1, "horovod")], ids=str)
@pytest.mark.parametrize(
    "names", [oracle.TRAINING[:5], oracle.TRAINING[5:], ["collectives"]], ids=lambda names: names[0]
)
def test_programs(layout, names):
    on_gpus(layout, check_programs, names, is_traced=False)


def trace_a_step():
    with mock.patch("tfdist.horovod.job.DEFAULT_FUSION_BYTES", 4 * WIDTH**2):
        hvd.init()
        parts.pin_gpu(hvd)
        hvd.join()
    layers = [keras.layers.Dense(WIDTH, "tanh", use_bias=False) for _ in range(3)]
    model = keras.Sequential([keras.Input((WIDTH,)), *layers])
    model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD()), "mse")
    assert model.jit_compile
    marks = keras.callbacks.LambdaCallback(
        on_train_batch_begin=lambda batch, logs: tracing.begin_step(),
        on_epoch_end=lambda *_: tracing.end_epoch(),
    )
    x = np.ones((48, WIDTH), "float32")
    model.fit(x, x, batch_size=16, callbacks=[marks], verbose=0)
    return tracing.last_epoch()[-1]


@needs_emulator
@pytest.mark.smoke
def test_each_bucket_has_a_segment_and_stays_on_the_gpu():
    step = on_gpus(TWO, trace_a_step)[0]
    assert [size // (4 * WIDTH**2) for size in tracing.sizes(step, "nccl")] == [1, 1, 1]
    assert sum(tracing.sizes(step, "d2h")) < 100
    first = next(event for event in step if event.kind == "nccl")
    assert any(event.detail == "gemm" and event.last_kernel > first.last_kernel for event in step)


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
